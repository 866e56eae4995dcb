import pytest

from testing.undo_world import undoable_cluster


@pytest.fixture
async def cluster(tmp_path):
    async with undoable_cluster(tmp_path) as started:
        yield started
