"""The supported Kafka APIs, their error codes and SASL. Start with `apis.py`."""
