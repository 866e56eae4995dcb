"""Runs SQL steps on DuckDB, with their tables, windows and watermarks. Start with `queries.py`."""
