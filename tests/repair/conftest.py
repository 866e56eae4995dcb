"""The world of the repair tests."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from testing.repair_world import RepairWorld


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[RepairWorld]:
    async with RepairWorld(tmp_path) as world:
        yield world
