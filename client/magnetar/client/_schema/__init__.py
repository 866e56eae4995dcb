"""Serializing values with schemas, and the client of the schema registry. Start with `codecs.py`."""
