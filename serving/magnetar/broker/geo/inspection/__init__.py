"""Lets `magnetar geo verify` read both copies of a namespace. Start with `service.py`."""
