"""A bookie's disk: the entry store on RocksDB, its identity and its free space. Start with `entry_store.py`."""
