"""The part of geo-replication that concerns a whole broker or cluster: calls, definitions and the change of roles.

Start with `terms.py` and `control/switching.py` for the roles, and with `subscription_plan.py` and `groups.py` for
consumers. `control/markers.py` and `control/stale_copies.py` detect restored clusters and outdated topics.
"""
