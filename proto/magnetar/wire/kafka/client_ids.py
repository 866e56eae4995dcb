"""The client ids that have a meaning for the broker."""

COMPARE = "magnetar-compare"
"""`magnetar kafka compare` stores no offsets, so its reads do not give partitions to a topic that has none."""

FAUST_PREFIX = "faust-"
"""The start of Faust's default id. It cannot restore a table unless the last offset of its changelog has a message."""
