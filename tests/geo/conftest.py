from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from testing.geo_admin import enable, paired
from testing.geo_world import TOPIC, Regions, two_regions


@pytest.fixture(autouse=True)
def quiet_markers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps traffic from causing metadata writes at a time that a test does not control."""
    monkeypatch.setattr("magnetar.broker.geo.control.markers.AFTER_TRAFFIC_S", 3600)


@pytest.fixture
async def regions(tmp_path: Path) -> AsyncIterator[Regions]:
    async with two_regions(tmp_path) as started:
        yield started


@pytest.fixture
def prompt_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes brokers report acknowledgements, and repeat failed reports and exchanges, within milliseconds."""
    for name, seconds in {"REPORT_S": 0.01, "RETRY_S_MAX": 0.05, "BOUNDS_AGAIN_S": 0.1}.items():
        monkeypatch.setattr(f"magnetar.shard.geo.ack_reporter.{name}", seconds)
    monkeypatch.setattr("magnetar.broker.geo.topic_subscriptions.RETRY_S_MAX", 0.1)
    monkeypatch.setattr("magnetar.broker.geo.topic_subscriptions.UNREACHABLE_S", 0.05)
    monkeypatch.setattr("magnetar.shard.geo.outbound.PROBE_S_MAX", 0.1)
    monkeypatch.setattr("magnetar.shard.geo.link_task.RETRY_S_MAX", 0.1)
    # A cut link fails at once, so only a busy machine would reach these two limits.
    monkeypatch.setattr("magnetar.broker.geo.status.UNREACHABLE_S", 3.5)
    monkeypatch.setattr("magnetar.broker.topics.schedules.TERM_S", 10.0)


@pytest.fixture
async def linked(regions: Regions) -> Regions:
    """Two clusters with an empty replicated topic. East is the primary."""
    await enable(regions)
    await (await regions.east.client()).admin.topics.create(TOPIC)
    await paired(regions)
    return regions
