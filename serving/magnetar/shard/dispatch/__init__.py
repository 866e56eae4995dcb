"""Decides which consumer receives which message. Start with `dispatcher.py`."""
