"""What a bookie does with deleted ledgers: it keeps them for a while, or erases them. Start with `expiry.py`."""
