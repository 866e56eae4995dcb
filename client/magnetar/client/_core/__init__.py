"""Small types that all layers of the client share. Start with `lifetime.py`."""
