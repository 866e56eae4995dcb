"""A pytest plugin that divides the tests into tiers by what they need. `--tier NAME` runs one tier.

| Tier | Markers | Needs |
|---|---|---|
| `unit` | none | Python with the extras `server`, `schemas` and `test` |
| `integration` | `process`, `slow` | the extra `dev` |
| `system` | `system` | Debian packages, Helm, MinIO, the git history, or root |

A test gets its markers from decorators, from its fixtures and from its file. A marker cannot prevent an import, so the
unit tier does not collect the files in `FILES` at all. Without `--tier`, all tiers run.

Starting a cluster costs more than most tests do, so the unit tier has only the first such test of each file.

The marker `long` is independent of the tiers. Only `make test-all` and `make test-full` run such tests, which are the
costliest tests of each feature. `long_tests.txt` gives it to tests by their ids.
"""

from collections import Counter
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]
TIERS = ("unit", "integration", "system")

FILES = {
    "system": (
        "auth/test_every_port.py",
        "deploy/*",
        "compat/test_released_*",
        "console/browser",
        "console/browser/*",
        "pipelines/sinks/test_full_sinks.py",
        "pipelines/mirror/test_changed_sources.py",
        "pipelines/mirror/test_generated_chains.py",
        "pipelines/mirror/test_giving_way.py",
        "pipelines/mirror/test_m*",
        "pipelines/mirror/test_selection.py",
        "pipelines/mirror/test_source_database.py",
        "pipelines/mirror/test_tables_in_queries.py",
    ),
    "process": (
        "broker/server/test_metadata_outage.py",
        "broker/undo/test_pipeline_topics.py",
        "celery_transport",
        "celery_transport/*",
        "cli/servers/test_roles.py",
        "cli/servers/test_standalone.py",
        "client/test_testing.py",
        "cluster",  # Its conftest.py imports libraries of the dev extra.
        "cluster/*",
        "compat/test_data_of_*",
        "compat/test_public_api.py",
        "console/routes/test_login.py",
        "end_to_end/*",
        "kafka/clients/*",
        "kafka/groups/test_group_clients.py",
        "kafka/groups/test_incremental_clients.py",
        "kafka/groups/test_lag.py",
        "kafka/groups/test_offsets_view.py",
        "kafka/groups/test_running_consumers.py",
        "kafka/handlers/test_acls.py",
        "kafka/handlers/test_positions.py",
        "kafka/handlers/test_scram_users.py",
        "kafka/handlers/test_topics.py",
        "kafka/migration/test_compare.py",
        "kafka/partitions/test_active_segment.py",
        "kafka/partitions/test_gaps.py",
        "kafka/partitions/test_min_insync_replicas.py",
        "kafka/partitions/test_producers.py",
        "kafka/test_both_clients.py",
        "kafka/test_faults.py",
        "kafka/test_retention.py",
        "kafka/test_schema_registry.py",
        "kafka/test_security.py",
        "kafka/transactions/test_clients.py",
        "kafka/transactions/test_random_delays.py",
        "large_messages/test_operators_limits.py",
        "large_messages/test_other_clients.py",
        "layout/test_extras.py",
        "managed_log/merging/test_merged_clients.py",
        "pipelines/runtime/test_debezium_rows.py",
        "pipelines/runtime/test_programs.py",
        "pipelines/runtime/test_results_in_tables.py",
        "pipelines/runtime/test_running.py",
        "pipelines/sinks/*",
        "pipelines/sql/test_composition.py",
        "pipelines/test_dlt.py",
        "pipelines/test_flights.py",
        "pulsar_listener/consumers/test_controls.py",
        "pulsar_listener/consumers/test_official_consumers.py",
        "shard/limits/test_floods.py",
        "simulation/test_combinations.py",
        "simulation/test_geo.py",
        "simulation/test_pipelines.py",
        "simulation/test_races.py",
        "simulation/test_seeds.py",
    ),
}
"""For each marker, the files and folders in which all tests have it."""

FIXTURES = {
    "system": {"chromium", "few_inodes", "minio", "postgres", "released"},
    "process": {"etcd", "etcd_cluster", "magnetar", "metadata_server", "process", "pulsar_client", "served_engine"},
}
"""For each marker, the fixtures that give it to a test."""

CLUSTERS = {"cluster", "four_bookies", "regions", "server", "tiered", "two_bookies"}
"""The fixtures that start servers in the test's own process. Those of `client/` are scripted, and cost little."""


LONG = tuple(
    f"tests/{line}" for line in (TESTS / "long_tests.txt").read_text().splitlines() if line and not line.startswith("#")
)
SAMPLED_EVERY = 4


def markers_of_file(path: Path) -> set[str]:
    name = path.relative_to(TESTS).as_posix() if path.is_relative_to(TESTS) else ""
    return {marker for marker, patterns in FILES.items() if any(fnmatch(name, pattern) for pattern in patterns)}


def long_tests(items: list[pytest.Item]) -> Iterator[pytest.Item]:
    cases = Counter[str]()
    for item in items:
        cases[sampled := item.nodeid.partition("[")[0] + "[*]"] += 1
        if item.nodeid.startswith(LONG) or (sampled in LONG and cases[sampled] % SAMPLED_EVERY != 1):
            yield item


def tier_of(item: pytest.Item) -> str:
    markers = {marker.name for marker in item.iter_markers()}
    return "system" if "system" in markers else "integration" if markers & {"process", "slow", "long"} else "unit"


def tiers_of(items: list[pytest.Item]) -> dict[pytest.Item, str]:
    """Returns the tier of each test. Of the tests in a file that start a cluster, only the first is a unit test."""
    tiers, files = {item: tier_of(item) for item in items}, set()
    for item, tier in tiers.items():
        if tier == "unit" and CLUSTERS.intersection(item.fixturenames) and TESTS / "client" not in item.path.parents:
            tiers[item] = "integration" if item.path in files else "unit"
            files.add(item.path)
    return tiers


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", action="append", choices=TIERS, help="run only the tests of this tier; can be repeated")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_test = collection_path.name.startswith("test_") or collection_path.is_dir()
    return True if config.getoption("tier") == ["unit"] and is_test and markers_of_file(collection_path) else None


@pytest.hookimpl(tryfirst=True)  # Before `-m` selects by these markers.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    by_file = {path: markers_of_file(path) for path in {item.path for item in items}}
    for item in items:
        by_fixture = {marker for marker, names in FIXTURES.items() if not names.isdisjoint(item.fixturenames)}
        for marker in by_file[item.path] | by_fixture:
            item.add_marker(marker)
    for item in long_tests(items):
        item.add_marker("long")
    if wanted := config.getoption("tier"):
        tiers = tiers_of(items)
        # The unit tier skips whole folders, so a unit test in such a folder would run in no tier.
        lost = {item.path for item in items if tiers[item] == "unit" and markers_of_file(item.path.parent)}
        assert not lost, f"these files are in no tier: {lost}"
        config.hook.pytest_deselected(items=[item for item in items if tiers[item] not in wanted])
        items[:] = [item for item in items if tiers[item] in wanted]
