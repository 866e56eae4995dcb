"""What user interfaces ask of a cluster, by Java's administration client."""

from pathlib import Path

import fetching

from testing.programs import run

PACKAGES = ("org.apache.kafka:kafka-tools:4.4.0", "org.slf4j:slf4j-nop:1.7.36")
PROGRAM = Path(__file__).parent / "programs" / "AdminCalls.java"


async def test_shows_and_changes_topics(bootstrap, topic):
    output = await run("java", "-Xmx256m", "-cp", f"{fetching.jars(*PACKAGES)}/*", PROGRAM, bootstrap, topic)
    assert output.splitlines() == [
        "created 4 true",
        "cluster true true",
        "listed true",
        "partitions 4 true",
        "set {cleanup.policy=delete, retention.ms=3600000}",
        "broker true",
        "altered {cleanup.policy=delete, retention.ms=7200000}",
        "end 0",
        "deleted true",
        "sizes 4",
        "moving 0",
        "acls 0",
        "group true 0 0",
        "quotas true",
        "quorum true",
        "left false",
    ]
