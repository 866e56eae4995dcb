"""Tools around a pipeline: dry runs, previews and administration. Start with `admin.py`."""
