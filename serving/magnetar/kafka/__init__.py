"""Lets Kafka clients use a broker. Start with `server.py`, which connects the listener to the request handlers."""
