"""The hand-written binary formats of batches and entries, and the rules for names and key hashes.

Start with `batch.py`. A producer packs messages into a batch, a broker packs batches into an entry (`entry.py`), and
bookies store each entry in an envelope with a checksum (`envelope.py`).
"""
