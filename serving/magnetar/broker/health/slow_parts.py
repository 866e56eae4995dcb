"""Names slow disks and links. A write needs only its ack quorum, so clients do not reveal a single slow bookie."""

from collections.abc import Mapping

from magnetar.broker.health.checks import Finding
from magnetar.runtime.delays import Delays
from magnetar.v1 import admin_pb2 as pb

HUNG_MS = 5_000
"""A commit that has taken this long counts as hung. Brokers give up on a write after the same time."""

LATE_RESPONSES_MIN = 5
LATE_SHARE_MIN = 0.01
LATE_FACTOR = 5
"""A bookie is named only if it is late this many times as often as another. A busy broker finds all bookies late."""


def late_bookies(delays: Mapping[str, Delays]) -> dict[str, str]:
    """Returns the bookies whose responses to one broker are late unusually often, each with the figures."""
    shares = {bookie: one.slow / one.total for bookie, one in delays.items() if one.total >= LATE_RESPONSES_MIN}
    share_min = max(LATE_SHARE_MIN, LATE_FACTOR * min(shares.values(), default=0.0))
    return {
        bookie: f"{one.slow} of {one.total} recent writes took {1000 * one.slow_s / one.slow:.0f} ms on average"
        for bookie, one in delays.items()
        if one.slow >= LATE_RESPONSES_MIN and shares[bookie] >= share_min
    }


def slow_parts(reports: Mapping[str, pb.ReportStorageResponse]) -> tuple[list[Finding], list[Finding]]:
    """Returns the problems and the notices that follow from the reports of all brokers."""
    disks: dict[str, int] = {}
    for report in reports.values():
        for bookie, commit_ms in report.slow_commit_ms.items():
            disks[bookie] = max(commit_ms, disks.get(bookie, 0))
    problems = [_hung(bookie, commit_ms) for bookie, commit_ms in sorted(disks.items()) if commit_ms >= HUNG_MS]
    notices = [_slow(bookie, commit_ms) for bookie, commit_ms in sorted(disks.items()) if commit_ms < HUNG_MS]
    for broker, report in sorted(reports.items()):
        for bookie, figures in sorted(report.late_bookies.items()):
            if bookie not in disks and bookie not in report.silent_bookies:
                text = (
                    f"bookie {bookie} responds late to broker {broker}: check the network between them for packet "
                    f"loss, and the bookie's CPU load ({figures})"
                )
                notices.append(Finding(text, "bookie", bookie))
    return problems, notices


def _hung(bookie: str, commit_ms: int) -> Finding:
    text = (
        f"the disk of bookie {bookie} has not completed a write within {commit_ms // 1000} s: check the disk, or stop "
        "the bookie so that its ledgers are re-replicated"
    )
    return Finding(text, "bookie", bookie)


def _slow(bookie: str, commit_ms: int) -> Finding:
    text = f"the disk of bookie {bookie} is slow, with writes of {commit_ms} ms: check the disk and what else uses it"
    return Finding(text, "bookie", bookie)
