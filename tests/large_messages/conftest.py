import random

import pytest

from testing.broker_world import TOPIC
from testing.large_messages import set_limit
from testing.undo_world import undoable_cluster


@pytest.fixture(params=[9, pytest.param(64, marks=[pytest.mark.long, pytest.mark.timeout(600)])])
def limit(request):
    """The smaller limit is above both the default and the 8 MiB that a frame had in earlier versions."""
    return request.param << 20


@pytest.fixture
def payload(limit):
    """Random bytes that leave room for a key and a few properties."""
    return random.Random(1).randbytes(limit - 1000)


@pytest.fixture
async def world(tmp_path, limit):
    async with undoable_cluster(tmp_path) as cluster:
        await cluster.admin.topics.create(TOPIC)
        await set_limit(cluster, limit)
        yield cluster
