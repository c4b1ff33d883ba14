"""Data sets from tables: published ones, and a user's rows or labeled texts.

`research.data.readers` parses the files.
"""
