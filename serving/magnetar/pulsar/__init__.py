"""Serves the clients of Apache Pulsar. Read `server.py` first."""
