"""The storage node. Start with `bookie.py`; `admission.py` decides which entries it accepts.

A bookie stores replicas of *ledgers*: append-only sequences of entries, each with a single writer. `magnetar.ledger`
defines the terms of the replication protocol.
"""
