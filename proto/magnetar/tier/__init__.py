"""Object stores, and the formats in which tiered storage keeps topics in them. Clients and servers both use this.

A shard's *archive* is a series of immutable, numbered objects. Start with `names.py`, `objects.py` and `store.py`.
"""
