"""The metrics of commits read as if Prometheus's own classes had counted them."""

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from magnetar.bookie.admission import AdmissionResult, Done
from magnetar.bookie.metrics import BookieMetrics
from magnetar.bookie.storage.entry_store import GroupWrites
from magnetar.ledger.transport.bookie_rpc import STORED, AddResult, AddStatus

SECONDS = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
ITEMS = [2**power for power in range(13)]


def lines_of(registry):
    return set(generate_latest(registry).decode().splitlines())


def test_the_text_is_that_of_counters_gauges_and_histograms():
    ours, theirs = CollectorRegistry(), CollectorRegistry()
    counts = BookieMetrics(ours, "b").commits
    fenced = AddResult(AddStatus.FENCED, "why")
    counts.count_group(
        AdmissionResult([STORED, fenced, Done(), fenced], GroupWrites([(1, 0, b"abc"), (1, 1, b"de")])), 9
    )
    counts.count_group(AdmissionResult([STORED] * 5000), 7)

    def family(kind, name, text, *labels, **options):
        return kind(f"magnetar_bookie_{name}", text, ("bookie", *labels), registry=theirs, **options)

    family(Counter, "added_entries", "Entries stored").labels("b").inc(2)
    family(Counter, "added_bytes", "Bytes stored, with their envelopes").labels("b").inc(5)
    family(Counter, "groups", "Group commits; each writes one batch and calls fsync once").labels("b").inc(2)
    family(Gauge, "queue_bytes", "Bytes queued or being committed").labels("b").set(7)
    adds = family(Counter, "adds", "Add requests by response status", "status")
    for status in AddStatus:
        adds.labels("b", status.name).inc({AddStatus.OK: 5001, AddStatus.FENCED: 2}.get(status, 0))
    items = family(Histogram, "group_items", "Adds and fences in a commit", buckets=ITEMS).labels("b")
    items.observe(4)
    items.observe(5000)
    seconds = family(Histogram, "commit_seconds", "Duration of a commit, with its fsync", buckets=SECONDS).labels("b")
    for value in (0.0, 0.001, 0.0011, 5.0, 60.0):
        counts.seconds.observe(value)
        seconds.observe(value)
    assert {line for line in lines_of(theirs) if "_created" not in line} <= lines_of(ours)


def test_bookies_count_apart_and_one_that_starts_again_continues():
    registry = CollectorRegistry()
    for bookie_id in "aba":
        BookieMetrics(registry, bookie_id).commits.count_group(AdmissionResult([STORED]), 0)
    assert [registry.get_sample_value("magnetar_bookie_groups_total", {"bookie": name}) for name in "ab"] == [2, 1]
