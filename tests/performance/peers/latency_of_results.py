"""How long a row takes until its result is there: a pipeline beside Quix Streams and Spark, in one run.

    python tests/performance/peers/latency_of_results.py [--only WORDS] [--rate ROWS] [--seconds N] [--data-dir DIR]

`make bench-pipelines`. One cluster with three bookies has the topics of all of them; the others use its port for Kafka
clients, as do the producer and the consumer that measure. Each step does the same with each row. The pipeline stores
every row once, in each of its results; the others are run with their defaults.
"""

import argparse
import json
import os
import sys
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

import fetching
import servers
from run import Failed, output_of

sys.path.insert(0, str(Path(__file__).parents[2]))

from cluster.harness import Cluster

PROGRAMS = Path(__file__).parent
STEPS = PROGRAMS / "steps"

Step = Callable[[Cluster, str, str, Path], AbstractContextManager[None]]


def magnetar(cluster: Cluster, source: str, target: str, home: Path) -> AbstractContextManager[None]:
    file = str(STEPS / "magnetar_step.py")
    command = [sys.executable, "-m", "magnetar", "run", file, "--server", cluster.servers]
    return servers.process(command, home, STEP_SOURCE=source, STEP_TARGET=target)


def quix(cluster: Cluster, source: str, target: str, home: Path) -> AbstractContextManager[None]:
    python = fetching.python("quix", ("quixstreams==3.28.1",))
    command = [str(python), str(STEPS / "quix_step.py"), cluster.kafka_servers, source, target]
    return servers.process(command, home)


def spark(cluster: Cluster, source: str, target: str, home: Path) -> AbstractContextManager[None]:
    python = fetching.python("spark", ("pyspark==4.3.0",))
    jars = fetching.jars("org.apache.spark:spark-sql-kafka-0-10_2.13:4.3.0")
    command = [str(python), str(STEPS / "spark_step.py"), cluster.kafka_servers, source, target]
    return servers.process([*command, str(home / "progress"), str(jars)], home, SPARK_LOCAL_IP="127.0.0.1")


KINDS: dict[str, tuple[str, Step]] = {
    "pipeline": ("`magnetar run`, exactly once", magnetar),
    "quix": ("Quix Streams, at least once", quix),
    "spark": ("Spark's micro-batches, at least once", spark),
}


def measured(kind: str, cluster: Cluster, folder: Path, rate: float, seconds: float) -> str:
    """A row of the table."""
    name, step = KINDS[kind]
    home, source, target = folder / kind, f"rows-{kind}", f"results-{kind}"
    home.mkdir()
    client = [str(fetching.python()), str(PROGRAMS / "rows_and_results.py"), cluster.kafka_servers, source, target]
    try:
        with step(cluster, source, target, home):
            found = json.loads(output_of([*client, "--rate", str(rate), "--seconds", str(seconds)]))
    except (Failed, fetching.NotFetched) as failed:
        last = [line for file in home.glob("output") for line in file.read_text(errors="replace").splitlines()][-1:]
        return f"| {name} | {failed} {' '.join(last)} | |"
    return f"| {name} | {found['p50_ms']:.1f} ms | {found['p99_ms']:.1f} ms |"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="those whose name has these words")
    parser.add_argument("--rate", type=float, default=1000.0, help="rows a second")
    parser.add_argument("--seconds", type=float, default=20.0, help="of each")
    parser.add_argument("--data-dir", type=Path, default=Path(), help="on the disk to measure")
    asked = parser.parse_args()
    kinds = [kind for kind, (name, _) in KINDS.items() if asked.only in kind or asked.only in name]
    if not kinds:
        parser.error(f"none has the words {asked.only!r}: use one of {', '.join(KINDS)}")
    os.environ.pop("MAGNETAR_SERVER", None)
    print(f"| {asked.rate:g} rows/s | p50 | p99 |\n|---|---|---|", flush=True)
    with tempfile.TemporaryDirectory(prefix="magnetar-results-", dir=asked.data_dir.resolve()) as name:
        folder = Path(name)
        with Cluster(folder, bookies=3, brokers=1, kafka=True) as cluster:
            for kind in kinds:
                print(measured(kind, cluster, folder, asked.rate, asked.seconds), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
