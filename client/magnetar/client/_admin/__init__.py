"""The parts of `client.admin` and the classes of their results. Start with `results.py`."""
