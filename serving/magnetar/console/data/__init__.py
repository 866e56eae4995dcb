"""How the console queries, caches and stores cluster data. Start with `query_cache.py` and `collector.py`."""
