"""Plans and runs the moves of segments between bookies. Start with `planner.py` and `operations.py`."""
