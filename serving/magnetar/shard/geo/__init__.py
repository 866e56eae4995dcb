"""The part of geo-replication that the owner of a shard does: it sends and receives messages and acknowledgements.

Start with `link_task.py` for messages and `ack_report.py` for acknowledgements. `identity.py` explains the ids of
copies, and `cancellations.py` explains scheduled messages.
"""
