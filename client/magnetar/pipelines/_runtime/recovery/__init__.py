"""Notices the input that a pipeline has missed, and processes it when it returns. Start with `skipped_rows.py`."""
