"""Fixtures for the tests of mirrors. `POSTGRES=newest` runs all of them on the newest PostgreSQL."""

import os

import pytest

from magnetar.client import connect
from testing.forked_standalone import standalone
from testing.postgres_server import NEWEST, PROGRAMS, postgres_server


@pytest.fixture(scope="module")
def postgres(request):
    from testing.mirrored_shop import OPTIONS  # It needs psycopg, which the unit tier lacks.

    programs = NEWEST if getattr(request, "param", os.environ.get("POSTGRES")) == "newest" else PROGRAMS
    if PROGRAMS is None or not programs.exists():
        pytest.skip("needs Debian's `postgresql` and `make postgresql`")
    with postgres_server(options=OPTIONS, programs=programs) as server:
        yield server


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def shop(postgres, server, monkeypatch):
    from testing.mirrored_shop import Shop

    monkeypatch.setattr("magnetar.pipelines._mirror.session.CONFIRM_S", 0.1)
    monkeypatch.setattr("magnetar.pipelines.mirror.RETRY_S", 0.05)
    async with connect(server) as client:
        shop = Shop(postgres, client)
        yield shop
        await shop.released()
        shop.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
        shop.sql(f'DROP EVENT TRIGGER IF EXISTS "{shop.slot}-key"')
