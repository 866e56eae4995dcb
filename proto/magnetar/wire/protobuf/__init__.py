"""Protobuf schemas: parses their text and builds their descriptors."""
