from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from testing.geo_world import Regions, two_regions


@pytest.fixture
async def regions(tmp_path: Path) -> AsyncIterator[Regions]:
    async with two_regions(tmp_path) as started:
        yield started
