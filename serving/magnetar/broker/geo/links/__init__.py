"""A broker's part in copying messages between clusters. Start with `senders.py`."""
