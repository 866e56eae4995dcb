"""The Java clients of several releases, the oldest one that works among them."""

from pathlib import Path

import fetching
import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.kafka.partitions.fetch_sessions import FetchSessions
from testing.programs import run

PACKAGES = {
    "2.1": "org.apache.kafka:kafka-clients:2.1.1",
    "3.9": "org.apache.kafka:kafka-clients:3.9.2",
    "4.4": "org.apache.kafka:kafka-tools:4.4.0",
}
PROGRAM = Path(__file__).parent / "programs/RoundTrip.java"


@pytest.mark.parametrize("release", list(PACKAGES))
async def test_every_codec_goes_round_with_the_time_of_the_broker(bootstrap, topic, release):
    classes = f"{fetching.jars(PACKAGES[release], 'org.slf4j:slf4j-nop:1.7.36')}/*"
    assert await run("java", "-Xmx256m", "-cp", classes, PROGRAM, bootstrap, topic) == "500\n"


@pytest.mark.parametrize("release", list(PACKAGES))
async def test_a_consumer_of_many_partitions_keeps_its_fetch_session(broker, bootstrap, topic, release, monkeypatch):
    await broker.topics.create(f"public/default/{topic}", 40, Partitions())
    fetches, begin = [], FetchSessions.begin
    monkeypatch.setattr(FetchSessions, "begin", lambda *given: fetches.append(begin(*given)) or fetches[-1])
    classes = f"{fetching.jars(PACKAGES[release], 'org.slf4j:slf4j-nop:1.7.36')}/*"
    program = PROGRAM.with_name("ManyPartitions.java")
    assert await run("java", "-Xmx256m", "-cp", classes, program, bootstrap, topic) == "110\n"
    assert {fetch.session_id for fetch in fetches} - {0} == {1}
    assert sum(fetch.listing is None for fetch in fetches) >= 100
