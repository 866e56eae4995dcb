"""The admin calls of geo-replication, and the copying of terms, topics and schemas. Start with `service.py`."""
