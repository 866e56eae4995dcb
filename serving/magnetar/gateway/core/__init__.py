"""The operations that the HTTP API and the gRPC API have in common. Start with `gateway.py`."""
