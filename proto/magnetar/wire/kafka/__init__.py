"""Encodes and decodes Kafka's requests and responses. Start with `codec.py`; `tables.py` is generated."""
