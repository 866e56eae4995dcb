"""The log of a shard: its chain of segments, its cursors, trimming and the read cache."""
