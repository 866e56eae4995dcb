"""The replication protocol that writes, reads and recovers ledgers. Start with `writer.py`."""
