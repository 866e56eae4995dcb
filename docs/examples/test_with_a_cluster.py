"""A pytest fixture that runs a real cluster. Run this file with `python -m pytest`."""

import pytest

from magnetar.client.sync import EARLIEST, connect
from magnetar.client.testing import standalone


@pytest.fixture(scope="session")
def client():
    with standalone() as address, connect(address) as client:
        yield client


def test_a_visit_is_stored(client):
    with client.producer("visits") as producer:
        producer.send(b"hello")
    with client.reader("visits", start=EARLIEST) as reader:
        assert reader.receive(timeout=5).payload == b"hello"
