"""The declarations of steps, and the columns and types of their rows. Start with `steps.py`."""
