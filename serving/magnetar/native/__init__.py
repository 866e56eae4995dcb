"""Serves the Produce and Consume streams of Magnetar's own gRPC protocol. Start with `service.py`."""
