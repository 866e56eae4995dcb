"""The gateway's gRPC API, which `magnetar/api/v1/gateway.proto` defines. Start with `service.py`."""
