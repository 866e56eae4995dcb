"""Finds the places inside a merged segment at which a trim can end. Start with `cuts.py`."""
