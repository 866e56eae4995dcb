"""Decides how fast entries go to a bookie: `lanes.py` for producers, and `controller.py` for background work."""
