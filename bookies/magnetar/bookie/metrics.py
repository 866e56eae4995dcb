"""Prometheus metrics of a bookie. Bookies in the same process share metric families and differ by a label."""

from weakref import WeakKeyDictionary

from prometheus_client import CollectorRegistry, Counter, Gauge

from magnetar.bookie.commit_metrics import CommitCollector

_LABELS = ("bookie",)


class _Families:
    def __init__(self, registry: CollectorRegistry) -> None:
        def counter(name: str, text: str) -> Counter:
            return Counter(f"magnetar_bookie_{name}", text, _LABELS, registry=registry)

        def gauge(name: str, text: str) -> Gauge:
            return Gauge(f"magnetar_bookie_{name}", text, _LABELS, registry=registry)

        self.commits = CommitCollector()
        registry.register(self.commits)
        self.stalls = counter("stalls", "Commits that waited because RocksDB accepted no writes")
        self.background_wait = counter("background_wait_seconds", "Time that copies waited for live traffic")
        self.read_entries = counter("read_entries", "Entries read")
        self.read_bytes = counter("read_bytes", "Bytes read, with their envelopes")
        self.unknown_reads = counter("unknown_reads", "Reads whose outcome was UNKNOWN")
        self.damaged = counter("damaged_entries", "Damaged entries found by reads")
        self.collected = counter("collected_ledgers", "Ledgers deleted because no record names this bookie")
        self.aborted = counter(
            "aborted_collections", "Garbage collections aborted because a metadata listing was incomplete"
        )
        self.stored_bytes = gauge("stored_bytes", "Size of the store on disk")
        self.garbage_bytes = gauge("garbage_bytes", "Bytes on disk that belong to deleted entries")
        self.live_bytes = gauge("live_bytes", "Bytes on disk that belong to entries that are not deleted")
        self.extents = gauge("extents", "Separately rewritten parts of the store, each with one or two files")
        self.rewriting = counter("rewriting_seconds", "Time spent removing garbage, including the pauses between steps")
        self.kept_bytes = gauge("kept_bytes", "Bytes of deleted ledgers that are kept for undo while there is space")
        self.disk_free_bytes = gauge("disk_free_bytes", "Free bytes of the disk")
        self.wal_disk_free_bytes = gauge("wal_disk_free_bytes", "Free bytes of the disk with the write-ahead log")
        self.incomplete = gauge("limbo", "1 until the bookie has copied back the acknowledged entries that it lost")
        self.copied_revision = gauge(
            "metadata_copy_revision", "Revision of the bookie's copy of the metadata, or 0 if it has no current copy"
        )
        self.cordoned = gauge("cordoned", "1 if an operator has cordoned the bookie")
        self.read_only = gauge("read_only", "1 if the bookie refuses new entries because its disk is nearly full")


_families: WeakKeyDictionary[CollectorRegistry, _Families] = WeakKeyDictionary()


class BookieMetrics:
    """The metrics of one bookie in `registry`."""

    def __init__(self, registry: CollectorRegistry, bookie_id: str) -> None:
        families = _families.get(registry)
        if families is None:
            families = _families[registry] = _Families(registry)
        self.commits = families.commits.counts_of(bookie_id)
        self.stalls = families.stalls.labels(bookie_id)
        self.background_wait = families.background_wait.labels(bookie_id)
        self.read_entries = families.read_entries.labels(bookie_id)
        self.read_bytes = families.read_bytes.labels(bookie_id)
        self.unknown_reads = families.unknown_reads.labels(bookie_id)
        self.damaged = families.damaged.labels(bookie_id)
        self.collected = families.collected.labels(bookie_id)
        self.aborted = families.aborted.labels(bookie_id)
        self.stored_bytes = families.stored_bytes.labels(bookie_id)
        self.garbage_bytes = families.garbage_bytes.labels(bookie_id)
        self.live_bytes = families.live_bytes.labels(bookie_id)
        self.extents = families.extents.labels(bookie_id)
        self.rewriting = families.rewriting.labels(bookie_id)
        self.kept_bytes = families.kept_bytes.labels(bookie_id)
        self.disk_free_bytes = families.disk_free_bytes.labels(bookie_id)
        self.wal_disk_free_bytes = families.wal_disk_free_bytes.labels(bookie_id)
        self.incomplete = families.incomplete.labels(bookie_id)
        self.copied_revision = families.copied_revision.labels(bookie_id)
        self.cordoned = families.cordoned.labels(bookie_id)
        self.read_only = families.read_only.labels(bookie_id)
