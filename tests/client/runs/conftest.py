"""A real server for the tests of runs."""

from uuid import uuid4

import pytest

from magnetar.client.sync import connect
from magnetar.client.testing import StandaloneServer


@pytest.fixture(scope="module")
def server():
    with StandaloneServer() as server:
        yield server


@pytest.fixture
def client(server):
    with connect(server.address, timeout=60) as client:
        yield client


@pytest.fixture
def topic():
    return uuid4().hex
