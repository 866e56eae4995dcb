"""Consuming from whole topics, above the fetchers of single shards. Start with `topic_consumer.py`."""
