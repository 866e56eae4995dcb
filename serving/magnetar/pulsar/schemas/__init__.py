"""The schemas of Pulsar's clients. Read `service.py` first."""
