"""Translates between Pulsar's messages and stored batches. Read `inward.py` first."""
