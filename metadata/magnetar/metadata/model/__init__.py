"""The keys, records and stored formats of the metadata. Start with `keyspace.py` and `records.py`."""
