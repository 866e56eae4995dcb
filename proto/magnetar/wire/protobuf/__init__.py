"""Protobuf schemas: compiles their text and links their descriptors. Start with `files.py`."""
