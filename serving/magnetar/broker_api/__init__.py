"""The interface between a broker and its wire protocols. Start with `api.py`."""
