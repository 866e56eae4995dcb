"""One standalone server for each test module, and gateways in each test's event loop."""

import logging
import re
from contextlib import AsyncExitStack

import pytest

from magnetar.client import connect
from testing.forked_standalone import standalone
from testing.gateway_world import gateway_for


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
def topic(request):
    """A name that no other test uses."""
    return re.sub(r"\W+", "-", request.node.name, flags=re.ASCII).strip("-")[:200]


@pytest.fixture
async def client(server):
    async with connect(server) as client:
        yield client


@pytest.fixture
async def start_gateway(server, topic, caplog):
    async with AsyncExitStack() as stack:
        yield lambda **settings: stack.enter_async_context(gateway_for(server, topic, **settings))
    records = [*caplog.get_records("call"), *caplog.records]
    errors = [record.getMessage() for record in records if record.levelno >= logging.ERROR]
    # gRPC may still report calls of an earlier test to that test's event loop, which is closed.
    assert [error for error in errors if "PollerCompletionQueue" not in error] == []


@pytest.fixture
async def gateway(start_gateway):
    return await start_gateway()
