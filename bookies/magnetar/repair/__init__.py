"""Restores lost replicas and verifies stored ones. Start with `audit.py` and `replicator.py`.

One elected bookie, the *auditor*, finds the ledgers that lack a replica and stores a *copy task* for each in the
metadata store. The task names a *target* bookie, whose *replicator* fetches the entries from the other replicas.
"""
