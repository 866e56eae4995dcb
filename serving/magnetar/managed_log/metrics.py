"""The metrics of compaction, of merging and of tiered storage."""

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram


class CompactionMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        def counter(name: str, text: str) -> Counter:
            return Counter(f"magnetar_broker_compaction_{name}", text, registry=registry)

        def gauge(name: str, text: str) -> Gauge:
            return Gauge(f"magnetar_broker_compaction_{name}", text, registry=registry)

        self.dirty_bytes = gauge("dirty_bytes", "Bytes in the open shards of compacted topics that await compaction")
        self.overdue = gauge("overdue_seconds", "How long ago the oldest uncompacted message reached its maximum lag")
        self.removed_bytes = counter("removed_bytes", "Bytes by which compaction has shrunk segments")
        self.failures = counter("failures", "Rounds of compaction that failed and will be repeated")


class MergeMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        def counter(name: str, text: str) -> Counter:
            return Counter(f"magnetar_broker_segment_merge_{name}", text, registry=registry)

        self.segments = counter("inputs", "Small segments that were replaced by merged segments")
        self.written_bytes = counter("written_bytes", "Bytes that were written to merged segments")
        self.failures = counter("failures", "Merges of segments that failed and will be repeated")
        self.waiting = Gauge(
            "magnetar_broker_segment_merge_waiting_shards", "Open shards with segments to merge", registry=registry
        )


class TierMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        def gauge(name: str, text: str) -> Gauge:
            return Gauge(f"magnetar_tier_{name}", text, registry=registry)

        one = "One broker reports it for the whole cluster."
        self.archived_bytes = gauge("archived_bytes", f"The size of all archives. {one}")
        self.waiting_bytes = gauge("waiting_bytes", f"The size of the segments that are due for upload. {one}")
        self.upload_lag = gauge("upload_lag_seconds", f"How long the oldest waiting segment has been due. {one}")
        self.damaged_objects = gauge("damaged_objects", "Objects that were found missing or damaged in the last hour.")
        self.conflict = gauge("conflict", "1 while tiering is stopped because a copy of the cluster used the store.")
        self.requests = Counter(
            "magnetar_tier_requests", "Requests to the object store.", ["operation", "result"], registry=registry
        )
        self.request_seconds = Histogram(
            "magnetar_tier_request_seconds", "The duration of requests to the object store.", registry=registry
        )
