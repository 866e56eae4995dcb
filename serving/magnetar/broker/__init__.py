"""The broker process and its gRPC API. Start with `broker.py`."""
