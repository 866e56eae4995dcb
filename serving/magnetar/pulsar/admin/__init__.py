"""A part of Pulsar's HTTP API for administration and lookups. Read `routes.py` first."""
