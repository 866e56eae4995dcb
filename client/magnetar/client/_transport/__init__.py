"""Finding brokers and keeping connections to them. Start with `connection.py` and `lookup.py`."""
