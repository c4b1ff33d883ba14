"""Turns a traced step into a program: its inputs, the options of XLA, its reader and checks."""
