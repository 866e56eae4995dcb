"""The client ids that have a meaning for the broker."""

COMPARE = "magnetar-compare"
"""`magnetar kafka compare` stores no offsets, so its reads do not give partitions to a topic that has none."""

NO_RETENTION = "magnetar.no.retention"
"""A setting that only COMPARE sees, on a topic that deletes what its native subscriptions have acknowledged.

Such a topic does not show `retention.ms=0`, because tools would copy that value to topics where it deletes everything.
"""

FAUST_PREFIX = "faust-"
"""The start of Faust's default id. It cannot restore a table unless the last offset of its changelog has a message."""
