"""The Kafka listener, its connections and their memory limits. Start with `listener.py`."""
