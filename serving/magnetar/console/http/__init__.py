"""The console's HTTP listener, with its TLS, connection limits and origin checks. Start with `listener.py`."""
