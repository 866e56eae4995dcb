"""Clients for Node.js: kafkajs and @platformatic/kafka."""

import json
from pathlib import Path

import fetching
import pytest

from testing.programs import run

PROGRAMS = Path(__file__).parent / "programs"
SCHEMAS = "@kafkajs/confluent-schema-registry@4.1.0"
PACKAGES = {"kafkajs": "kafkajs@2.2.4", "platformatic": "@platformatic/kafka@2.12.1"}


@pytest.mark.parametrize("client", list(PACKAGES))
async def test_publishes_and_consumes_as_a_group(bootstrap, topic, client):
    packages = fetching.node_packages(PACKAGES[client])
    program = PROGRAMS / f"{client}.mjs"
    output = json.loads(await run("node", program, bootstrap, topic, PACKAGES=str(packages)))
    assert output == {"found": [str(number) for number in range(100)], "committed": "100"}


async def test_registers_a_schema_of_each_type_and_reads_it(bootstrap, schema_registry, topic):
    packages = fetching.node_packages(PACKAGES["kafkajs"], SCHEMAS)
    program = PROGRAMS / "schemas.mjs"
    output = json.loads(await run("node", program, bootstrap, schema_registry, topic, PACKAGES=str(packages)))
    assert output == {"ids": [1, 2, 3], "found": [1, 2, 3]}
