"""The building blocks of a page: tables, forms, charts and the shard map. Start with `page.py`."""
