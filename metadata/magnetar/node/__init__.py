"""What every server process has: settings, TLS, authorization, metrics and registration. Start with `lifecycle.py`."""
