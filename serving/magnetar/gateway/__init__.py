"""The gateway, which offers the client library to other languages over HTTP and gRPC. Start with `server.py`."""
