"""The handlers of Kafka requests, one module for each API or family of APIs. Start with `produce.py`."""
