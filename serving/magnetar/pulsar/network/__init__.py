"""The connections of Pulsar's clients. Read `connection.py` first."""
