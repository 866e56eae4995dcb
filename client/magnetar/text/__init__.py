"""Parsing and formatting of the text that users type and read, shared by the command line and the console."""
