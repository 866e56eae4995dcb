"""The producers of Pulsar's clients. Read `producer.py` first."""
