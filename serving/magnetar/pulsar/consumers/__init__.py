"""Pulsar's consumers and readers, on native subscriptions. Start with `session.py`."""
