"""Decides how fast entries go to a bookie: `bookie_sets.py` for producers, and `controller.py` for background work."""
