"""The replication protocol that writes, reads and recovers ledgers. Start with `writer.py`.

A *ledger* is an append-only sequence of entries with a single writer. It is stored on a set of storage servers
(*bookies*), its *ensemble*. When a member of the ensemble is replaced, a new *fragment* begins: a range of entries with
its own ensemble. An *envelope* is an entry with its header and checksum.

Each entry is sent to its *write set*, which is all or part of the ensemble. An entry is *confirmed* once an *ack
quorum* of those bookies has fsynced it and all earlier entries are confirmed. The highest confirmed entry id is the
*last add confirmed* (LAC).

When a shard's broker fails, the next owner *recovers* its open ledgers. It *fences* them, which makes bookies reject
the old writer, determines their last entries, and closes them.
"""
