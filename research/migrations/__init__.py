"""Converts what earlier releases have stored into today's form (see docs/upgrading.md).

A migration gets JSON, files or plain trees, and is called where a file is opened. It knows no
experiment, model or algorithm, so it stays the same when those change.
"""
