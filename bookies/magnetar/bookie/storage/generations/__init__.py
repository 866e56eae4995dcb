"""Stores entries in the order of their arrival, so that new entries never cause old ones to be rewritten.

The key of an entry begins with a *generation*, and each memtable has a generation of its own. RocksDB's tables
therefore never overlap, and reach their final level without being read. An index maps *runs* of consecutive entries to
their generations. Deleting a ledger turns its runs into garbage, and a *rewrite* removes the garbage from an *extent*,
which is a range of generations with files of its own.

Read `entries.py` first, then `index.py` and `rewriting.py`. `keys.py` has the stored format.
"""
