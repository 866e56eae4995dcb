"""The hand-written wire format: names, slots, entry envelopes, columnar batches and multi-batch entries. Pure."""
