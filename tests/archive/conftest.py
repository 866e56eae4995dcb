"""Two clusters with separate stores: one that archives a topic, and an empty one."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from archive.archived_cluster import ArchivedCluster


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ArchivedCluster]:
    async with ArchivedCluster(tmp_path / "original") as started:
        yield started


@pytest.fixture
async def archived(cluster: ArchivedCluster) -> ArchivedCluster:
    """The cluster, with 100 messages of `orders` that are only in the archive."""
    await cluster.create()
    await cluster.publish(20)
    await cluster.evict()
    assert len(cluster.objects()) >= 7
    return cluster


@pytest.fixture
async def empty(tmp_path: Path) -> AsyncIterator[ArchivedCluster]:
    async with ArchivedCluster(tmp_path / "empty") as started:
        yield started
