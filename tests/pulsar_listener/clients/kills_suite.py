"""Pulsar's official clients run with their default settings on three brokers, while brokers and bookies are killed."""

import os
import subprocess
import sys
from pathlib import Path

import fetching
import pytest
from cluster.harness import Cluster
from cluster.pulsar_load import PARTITIONS, PROGRAMS, run_with_kills

KILLS = int(os.environ.get("KILLS") or 4)
JARS = ("org.apache.pulsar:pulsar-client:4.2.4", "org.slf4j:slf4j-simple:2.0.17")
GO_MODULE = "github.com/apache/pulsar-client-go@v0.20.0"
SPRING = "org.springframework.boot:spring-boot-starter-pulsar:3.5.6"


def spring() -> list[object]:
    """Spring reads the class file, which a program that runs from its source does not have."""
    jars = fetching.jars(SPRING)
    subprocess.run(["javac", "-proc:none", "-cp", f"{jars}/*", "-d", jars, PROGRAMS / "SpringLoad.java"], check=True)
    return ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{jars}:{jars}/*", "load.SpringLoad"]


COMMANDS = {
    "spring": spring,
    "python": lambda: [sys.executable, PROGRAMS / "keyed_load.py"],
    "java": lambda: [
        "java",
        "-XX:TieredStopAtLevel=1",
        "-cp",
        f"{fetching.jars(*JARS)}/*",
        PROGRAMS / "KeyedLoad.java",
    ],
    "go": lambda: [fetching.go_program(PROGRAMS / "keyed_load.go", GO_MODULE)],
}


@pytest.mark.timeout(fetching.FETCH_S_MAX + 120 * KILLS)
@pytest.mark.parametrize("language", COMMANDS)
def test_no_confirmed_message_is_lost_and_keys_stay_in_order(language: str, tmp_path: Path) -> None:
    command = COMMANDS[language]()
    with Cluster(tmp_path, bookies=4, brokers=3, pulsar=True) as cluster:
        # This release of Spring acknowledges only the last of several messages, cumulatively. Other partitions keep a
        # backlog, also on Pulsar (spring-projects/spring-pulsar#1344).
        run_with_kills(cluster, language, command, KILLS, 1 if language == "spring" else PARTITIONS)
