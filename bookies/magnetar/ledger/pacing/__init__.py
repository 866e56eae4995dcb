"""Decides how fast a bookie's background work runs. Start with `controller.py`."""
