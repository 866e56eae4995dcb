"""Fixtures for the tests of sinks."""

import pytest

from testing.postgres_server import PROGRAMS, postgres_server


@pytest.fixture(scope="module")
def postgres():
    if PROGRAMS is None:
        pytest.skip("needs Debian's `postgresql`")
    with postgres_server() as server:
        yield server
