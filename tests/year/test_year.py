"""Nothing grows with time. Each run is a process of its own; see `run.py`."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from year.growth import growing

SHORT = ("--cycles=12", "--day-s=400000", "--deploy-every=4")


def growing_in(*arguments: str) -> set[str]:
    environment = os.environ | {"PYTHONHASHSEED": "0", "PYTHONPATH": str(Path(__file__).parents[1])}
    command = sys.executable, "-m", "year.run", *arguments
    result = subprocess.run(command, capture_output=True, text=True, env=environment)
    print(result.stdout, result.stderr)
    assert result.stdout.endswith(" 0 errors\n")
    return set(re.findall(r"^grows: (.*): ", result.stdout, re.MULTILINE))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_records_and_tables_level_off() -> None:
    assert growing_in(*SHORT) == set()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_only_the_planted_leaks_grow_in_shards_that_stay_open() -> None:
    found = growing_in(*SHORT, "--keep-shards", "--plant")
    in_memory = {"broker0 ProducerTable._producers", "broker0 _Producer.recent"}
    # The bookies' copies of the metadata have the leaked keys too, but their history can hide that in a short run.
    assert found - {"disks copy 76"} == {"keys PRODUCER", "bytes PRODUCER", *in_memory}


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("options", [(), ("--keep-shards",)], ids=["moving shards", "open shards"])
def test_nothing_grows_in_a_year(options: tuple[str, ...]) -> None:
    assert growing_in("--cycles=53", *options) == set()


@pytest.mark.parametrize(
    ("size", "grows"),
    [
        pytest.param(lambda cycle: min(cycle, 30), False, id="warm-up"),
        pytest.param(lambda cycle: 10 * (cycle % 7), False, id="sawtooth"),
        pytest.param(lambda cycle: 99 if cycle % 8 else cycle, False, id="dips that get smaller"),
        pytest.param(lambda cycle: cycle // 3, True, id="slow leak"),
        pytest.param(lambda cycle: cycle + 10 * (cycle % 4), True, id="leak under a sawtooth"),
    ],
)
def test_a_leak_is_told_from_bounded_use(size, grows: bool) -> None:
    assert bool(growing([{"table": size(cycle)} for cycle in range(53)])) is grows
