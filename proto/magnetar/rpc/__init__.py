"""Addresses, gRPC channels and protocol versions, shared by clients and servers. Start with `channel.py`."""
