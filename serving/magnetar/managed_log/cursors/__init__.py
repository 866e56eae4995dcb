"""The acknowledgement state of subscriptions and its stored format. Start with `cursor.py`."""
