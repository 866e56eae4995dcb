"""Merges small closed segments, so that their number follows the data and not the clock. Start with `merger.py`."""
