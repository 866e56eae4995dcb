"""Pulsar's Java clients administer topics, look them up and use schemas through the HTTP routes."""

from __future__ import annotations

from pathlib import Path

import fetching
import pytest

from magnetar.client.testing import StandaloneServer
from testing.programs import run

JARS = ("org.apache.pulsar:pulsar-client-admin:4.2.4", "org.slf4j:slf4j-simple:2.0.17")
PROGRAM = Path(__file__).with_name("programs") / "Administer.java"
RUN_S = 240


@pytest.mark.timeout(fetching.FETCH_S_MAX + RUN_S)
async def test_the_java_admin_client_understands_the_responses() -> None:
    jars = fetching.jars(*JARS)
    with StandaloneServer(pulsar=True) as server:
        assert await run("java", "-cp", f"{jars}/*", PROGRAM, server.http_url, timeout_s=RUN_S) == "done\n"
