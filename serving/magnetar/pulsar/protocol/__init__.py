"""The frames, names and errors of Pulsar's protocol. Read `client.py` first."""
