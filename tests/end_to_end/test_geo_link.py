"""Two secure servers replicate in both directions over a slow link, while shards change and servers are killed."""

import sys
from argparse import Namespace
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "performance"))

from geo_link import faults


@pytest.mark.timeout(300)
async def test_no_message_is_lost_repeated_or_reordered(tmp_path: Path) -> None:
    assert await faults(tmp_path, Namespace(cuts=4, kills=1, seed=1))
