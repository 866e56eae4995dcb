"""The chain of segments that forms a log, with its index, cache and retention. Start with `chain.py`."""
