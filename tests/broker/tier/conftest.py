"""Fixtures for the tests of tiered storage."""

import pytest

from testing.tier_world import tiered_cluster


@pytest.fixture
async def tiered(tmp_path):
    async with tiered_cluster(tmp_path) as cluster:
        yield cluster


@pytest.fixture
async def without_store(tmp_path):
    async with tiered_cluster(tmp_path, with_store=False) as cluster:
        yield cluster
