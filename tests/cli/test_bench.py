"""Every verb of `magnetar bench` against one real standalone, and their parts."""

import asyncio
import gzip
import json
import random
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import duckdb
import pytest

from magnetar.cli.bench import limits, topics
from magnetar.cli.bench.failover import Failover, Fault
from magnetar.cli.bench.latencies import Latencies
from magnetar.cli.bench.local_cluster import ClusterProcess
from magnetar.cli.bench.measuring import measured
from magnetar.cli.bench.payloads import generated, rows_of
from magnetar.cli.bench.schedule import Schedule, call_when_due, in_flight_at_a_rate
from magnetar.cli.bench.target import Target, file_system
from magnetar.cli.framework.command import CommandFailed
from testing.clock import Clock

SHAPE = {
    "test", "settings", "messages", "msgs_per_s", "mb_per_s", "latency_ms", "disk_mb_per_s", "disk_ratio",
    "bytes_written_per_byte", "frames_per_message", "grpc_mb_per_s", "grpc_frames_per_s", "cpu_busy", "processes",
    "runs",
}  # fmt: skip
SHORT = ("--seconds", 0.1, "--warm-up", 0)


@pytest.fixture(scope="module")
def cluster(magnetar: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The command with MAGNETAR_SERVER set to a standalone."""
    folder = tmp_path_factory.mktemp("standalone")
    server = magnetar.start("standalone", "--data-dir", folder, "--port", 0, "--http-port", 0, "--output", "json")
    try:
        line = server.process.stdout.readline()
        assert line, server.end(None).err
        yield type(magnetar)(json.loads(line)["server"])
    finally:
        ended = server.end()
    assert (ended.code, ended.err) == (0, "")


@pytest.fixture(autouse=True)
def short_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DISK_PROBE_S", 0.01)
    monkeypatch.setattr(limits, "GRPC_PROBE_FRAMES", 20)
    monkeypatch.setattr(limits, "GRPC_PROBE_BLOCKS", 2)


def benched(cluster: Any, folder: Path, *arguments: object) -> dict[str, Any]:
    ran = cluster.call("bench", *arguments, *SHORT, "--data-dir", folder, "--output", "json")
    assert ran.code == 0, ran.err
    result: dict[str, Any] = json.loads(ran.out)
    return result


# --- verbs ---


@pytest.mark.parametrize(
    "arguments",
    [
        ["publish", "--batch", 100, "--keys", 10, "--topics", 2],
        ["publish", "--mode", "nowait", "--size", 100, "--backlog", 100_000],
        ["publish", "--mode", "single", "--batch", 1, "--in-flight", 16, "--rate", 500],
        ["latency"],
        ["consume", "--bytes", 10_000, "--subscriptions", 2],
        ["consume", "--bytes", 10_000, "--form", "messages"],
        ["catch-up", "--bytes", 100_000],
        ["end-to-end", "--rate", 200],
        ["queue", "--bytes", 10_000, "--consumers", 2],
        ["queue", "--bytes", 10_000, "--form", "batches"],
    ],
    ids=lambda arguments: " ".join(map(str, arguments)),
)
def test_a_verb_measures_and_leaves_nothing(cluster: Any, tmp_path: Path, arguments: list[object]) -> None:
    result = benched(cluster, tmp_path, *arguments)
    assert set(result) == SHAPE
    assert result["test"] == arguments[0]
    assert result["messages"] > 0
    assert result["msgs_per_s"] > 0
    reads = arguments[0] in ("consume", "catch-up", "queue")
    assert set(result["latency_ms"]) == (set() if reads else {"p50", "p95", "p99", "p999", "max"})
    assert (result["disk_ratio"] is None) == reads
    assert [process["role"] for process in result["processes"]] == ["client"]
    assert [run["messages"] for run in result["runs"]] == [result["messages"]]
    assert json.loads(cluster.call("topics", "list", "--output", "json").out) == []
    assert list(tmp_path.iterdir()) == []


async def test_long_preparations_show_their_progress_and_end_at_the_first_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    notes, started, noted = [], [], asyncio.Event()
    monkeypatch.setattr(topics, "PROGRESS_S", 0.001)
    monkeypatch.setattr(topics, "note", lambda text: (notes.append(text), noted.set()))

    async def create(number: int) -> None:
        started.append(number)
        if number == 1000:
            await noted.wait()
            raise CommandFailed("refused")
        if number > 1000:
            await asyncio.Event().wait()

    with pytest.raises(CommandFailed):
        await topics.in_groups(range(10_000), create, "creating topics")
    assert notes[-1] == "creating topics: 1,000 of 10,000"
    assert len(started) == 1000 + topics.OPENED_AT_ONCE


def test_the_median_of_several_runs_is_shown(cluster: Any, tmp_path: Path) -> None:
    result = benched(cluster, tmp_path, "publish", "--batch", 10, "--runs", 3)
    rates = sorted(run["msgs_per_s"] for run in result["runs"])
    assert len(rates) == 3
    assert result["msgs_per_s"] == rates[1]


def test_a_tail_beside_a_catch_up_is_compared_with_the_tail_alone(cluster: Any, tmp_path: Path) -> None:
    result = benched(cluster, tmp_path, "catch-up", "--bytes", 100_000, "--tail-rate", 0.5)
    assert set(result) == SHAPE | {"tail_quiet_ms", "tail_beside_ms", "tail_p99_ratio"}
    assert result["tail_p99_ratio"] > 0


def test_a_table_has_what_the_json_has(cluster: Any, tmp_path: Path) -> None:
    ran = cluster.call("bench", "latency", *SHORT, "--runs", 2, "--data-dir", tmp_path)
    assert ran.code == 0
    for words in ("messages/s of each run", "latency p50 / p99", "share of the disk", "client: CPU, peak memory"):
        assert words in ran.out
    assert "median" in ran.err


def test_rows_of_a_file_are_published_with_their_keys(cluster: Any, tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("id,name\n1,one\n2,two\n")
    result = benched(cluster, tmp_path, "publish", "--file", file, "--key-column", "name", "--compression", "lz4")
    assert result["settings"]["key_column"] == "name"
    assert result["mb_per_s"] == pytest.approx(result["msgs_per_s"] * 5 / 1e6, rel=0.01, abs=0.001)
    assert result["disk_ratio"] is None


@pytest.mark.parametrize("fault", list(Fault))
def test_failover_hits_a_process_that_serves_or_stores_the_topic(cluster: Any, tmp_path: Path, fault: Fault) -> None:
    """The signal goes to a waiting process with the victim's name. The cluster is another one, and keeps running."""
    with subprocess.Popen(["sleep", "600"]) as victim:
        try:
            target = Target(cluster.environment["MAGNETAR_SERVER"], tmp_path, [ClusterProcess(f"{fault}0", victim)])
            settings = {"seconds": 0.1, "warm_up": 0.0, "runs": 1}
            result = asyncio.run(measured(Failover(100, 200.0, fault), target, settings, 30.0))
            if fault is Fault.broker:
                assert victim.wait() == -signal.SIGKILL
            else:
                assert victim.poll() is None
        finally:
            victim.kill()
    assert set(result) == SHAPE | {"quiet_ms", "pause_s", "p999_ratio"}
    assert 0 < result["pause_s"] < 30
    assert result["quiet_ms"]["p50"] > 0


# --- refusals ---


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["publish", "--local", "1,1", "--data-dir", "/dev/shm"], 1, "/dev/shm is in memory"),
        (["publish", "--local", "1,1", "--data-dir", "/not/mounted"], 1, "no such file or directory"),
        (["publish", "--seconds", "inf"], 2, "at most 86400"),
        (["publish", "--server", "localhost:1", "--local", "1,1"], 2, "exclude each other"),
        (["publish", "--key-column", "id"], 2, "--key-column needs --file"),
        (["failover", "--server", "localhost:1"], 2, "use --local"),
        (["failover", "--local", "3,2", "--runs", "2"], 2, "--local 3,3"),
        (["failover", "--fault", "bookie", "--local", "2,1"], 2, "--local 3,1"),
        (["end-to-end", "--size", "7"], 2, "'--size'"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_a_measurement_that_is_impossible_is_refused(
    magnetar: Any, arguments: list[str], code: int, words: str
) -> None:
    assert magnetar.call("bench", *arguments).is_refused(code, words)


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("noise.csv", b"\xff\xfe\n\x8a\n", "not a CSV file in UTF-8"),
        ("plain.csv.gz", b"id\n1\n", "gzipped if it ends in .gz"),
        ("empty.csv", b"id\n", "no rows"),
        ("other.csv", b"a,b\n1,2\n", "its columns are a, b"),
        ("broken.csv", b'id,b\n1,"x\ny"\n', "more than one line"),
    ],
)
def test_a_file_without_such_rows_is_refused(tmp_path: Path, name: str, content: bytes, words: str) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(CommandFailed, match=words):
        rows_of(tmp_path / name, "id", 1)


def test_a_row_without_the_column_has_no_key(tmp_path: Path) -> None:
    file = tmp_path / "short.csv"
    file.write_bytes(b"a,id\n1,x\n2\n3,\n")
    assert rows_of(file, "id", 3).next().keys == [b"x", None, None]


def test_a_file_system_in_memory_is_known_as_one() -> None:
    assert file_system(Path("/dev/shm")) == "tmpfs"
    assert file_system(Path("/proc")) == "proc"


# --- parts ---


async def test_calls_are_due_at_a_fixed_rate_however_late_they_are_made() -> None:
    clock = Clock(100.0, 0.0)
    schedule = Schedule(60.0, per_s=1000.0, clock=clock)
    dues = [await schedule.next()]
    clock.now += 0.02  # No call is made meanwhile.
    dues += [await schedule.next() for _ in range(5)]
    assert dues == pytest.approx([100.0, 100.001, 100.002, 100.003, 100.004, 100.005], abs=1e-6)


def test_calls_in_flight_at_a_rate_fit_into_memory() -> None:
    assert in_flight_at_a_rate(0) == in_flight_at_a_rate(1024) == 10_000
    assert in_flight_at_a_rate(5 << 20) == 19
    assert in_flight_at_a_rate(1 << 40) == 1


async def test_calls_that_are_late_at_the_end_are_still_made_and_count_their_waiting() -> None:
    clock = Clock(100.0, 0.0)
    schedule = Schedule(2.0, per_s=2.5, clock=clock)
    assert await schedule.next() == 100.0
    clock.now += 2.1  # A slow answer: four calls were due meanwhile.
    late = [due async for due in due_times_of(schedule)]
    assert late == pytest.approx([100.4, 100.8, 101.2, 101.6])
    hopeless = Schedule(1.0, per_s=1e9, clock=Clock(100.0, 0.25))
    made = [due async for due in due_times_of(hopeless)]
    assert len(made) == 7, "it ends when as much time again has passed"


async def due_times_of(schedule: Schedule) -> AsyncIterator[float]:
    while (due := await schedule.next()) is not None:
        yield due


async def test_a_schedule_without_a_rate_ends_when_its_time_is_over() -> None:
    assert await Schedule(60.0).next() is not None
    assert await Schedule(0.0).next() is None
    assert await Schedule(0.0, per_s=10.0).next() is None


async def test_a_load_with_a_rate_calls_on_time_while_a_limited_number_of_earlier_calls_wait() -> None:
    times = iter((1.0, 2.0, 3.0, 4.0, 5.0))

    class Due(Schedule):
        async def next(self) -> float | None:
            return next(times, None)

    waiting: list[float] = []
    response = asyncio.Event()

    async def call(due: float) -> None:
        waiting.append(due)
        await response.wait()

    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        tasks.create_task(call_when_due(Due(0.0), call, at_once_max=3))
        await asyncio.sleep(0.05)
        assert waiting == [1.0, 2.0, 3.0]
        response.set()
    assert waiting == [1.0, 2.0, 3.0, 4.0, 5.0]


def test_a_disk_is_measured_however_late_the_thread_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DISK_PROBE_S", -1.0)
    assert limits.probe_disk(tmp_path) > 0


def test_percentiles_are_exact_to_three_digits() -> None:
    latencies = Latencies()
    assert latencies.figures_ms() == {}
    for milliseconds in range(1, 1001):
        latencies.record(milliseconds / 1e3)
    assert latencies.figures_ms() == pytest.approx({"p50": 500, "p95": 950, "p99": 990, "p999": 999, "max": 1000}, 1e-3)
    latencies.record(1e9)
    assert latencies.figures_ms()["max"] == pytest.approx(3.6e6, 1e-3)


def test_percentiles_of_weighted_latencies_are_those_of_the_sorted_values() -> None:
    chance, latencies, values = random.Random(1), Latencies(), []
    for _ in range(5000):
        latency_us, count = round(10 ** chance.uniform(0, 8)), chance.randint(1, 3)
        latencies.record(latency_us / 1e6, count)
        values += [latency_us / 1e3] * count
    [exact] = duckdb.execute(
        "select quantile_disc(v, [.5, .95, .99, .999, 1]) from unnest(?) t(v)", [values]
    ).fetchall()
    assert list(latencies.figures_ms().values()) == pytest.approx(exact[0], 1e-3)


@pytest.mark.slow
def test_payloads_come_in_groups_with_keys_in_turn() -> None:
    payloads = generated(10, 3, 5000)
    group = payloads.next()
    assert len(group.payloads) == 5000
    assert group.payload_bytes == 50_000
    assert group.keys is not None
    assert group.keys[:4] == [b"key-0", b"key-1", b"key-2", b"key-0"]
    assert generated(0, 0, 1).next().keys is None
    large = generated(5 << 20, 100, 100).next()
    assert len(set(map(id, large.payloads))) < 20, "large payloads repeat themselves: they must fit into memory"
    assert large.keys is not None
    assert len(set(large.keys)) == 100
    every = generated(1, 10_000, 10_000).next().keys
    assert every is not None
    assert len(set(every)) == 10_000


def test_rows_are_read_from_gzip_too(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv.gz"
    file.write_bytes(gzip.compress(b"id,name\n1,\n2,two\n"))
    group = rows_of(file, "name", 3).next()
    assert group.payloads == [b"1,", b"2,two", b"1,"]
    assert group.keys == [None, b"two", None]
