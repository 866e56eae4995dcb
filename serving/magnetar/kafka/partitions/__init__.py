"""Presents shards as Kafka partitions. Start with `producer.py` and `reader.py`."""
