"""The coordination of transactions between brokers. Start with `service.py`."""
