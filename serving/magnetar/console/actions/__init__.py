"""The changes that users can make from the console. `action.py` defines what they have in common."""
