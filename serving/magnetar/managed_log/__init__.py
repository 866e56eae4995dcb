"""The log of a shard: its chain of segments, its cursors, trimming and the read cache.

The log is a chain of *segments*. Each segment is stored in one *ledger*: an append-only sequence of entries with a
single writer, replicated on storage servers called *bookies*. A ledger is *linked* when the shard's record in the
metadata store refers to it. A *cursor* records what one subscription has acknowledged. Start with `log.py`.
"""
