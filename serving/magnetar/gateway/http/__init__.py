"""The gateway's HTTP API. Start with `routes.py`."""
