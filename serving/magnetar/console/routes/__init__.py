"""The HTTP handlers of the console. Start with `live.py`, which serves the pages that show the cluster."""
