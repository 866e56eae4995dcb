"""The bookie's copy of the metadata store, with its recent history. Start with `follower.py`.

A cluster whose store is lost is rebuilt from the newest copy. These invariants hold:

1. A copy equals the store at one revision. Copies are never merged.
2. A bookie confirms no revision that its copy lacks, and deletes nothing on the strength of such a revision.
3. A copy follows one cluster and one restore id at a time, and keeps its contents if the store is lost or goes back.

`versions.py` has the format, `store.py` and `rocksdb.py` store it, and `service.py` serves it. `rebuilding.py`
rebuilds the store from it, and `pending_restore.py` does so if a restored backup file is older.
"""
