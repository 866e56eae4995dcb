"""Kafka's own clients, as their users install them.

Those of Python run with all tests. The others are fetched first, so they run when this folder is asked for:
`make kafka-clients`. With REAL_KAFKA=1 all of them run against a real Kafka: what fails there is a wrong test.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

HERE = Path(__file__).parent
INSTALLED = {"test_aiokafka.py", "test_confluent_kafka.py", "test_confluent_schemas.py", "test_kafka_python.py"}
INSTALLED |= {"test_compacted_topics.py"}
"""With the extra `dev` of the project."""
FETCHED_TIMEOUT_S = 900
"""The first run of a test fetches its client."""


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    asked = any(Path(arg.partition("::")[0]).resolve().is_relative_to(HERE) for arg in config.args)
    fetches = collection_path.name.startswith("test_") and collection_path.name not in INSTALLED
    return True if fetches and not asked else None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.parent == HERE and item.path.name not in INSTALLED:
            item.add_marker(pytest.mark.timeout(FETCHED_TIMEOUT_S))


@pytest.fixture
def topic(request: pytest.FixtureRequest) -> str:
    """A name that no other test uses."""
    return re.sub(r"\W+", "-", f"{request.path.stem}-{request.node.name}").strip("-")


if os.environ.get("REAL_KAFKA"):
    import servers

    @pytest.fixture(scope="session")
    def bootstrap(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
        with servers.kafka(tmp_path_factory.mktemp("kafka"), fsync=False, nodes=1) as address:
            yield address
