"""Checks and measures tiered storage with real processes and a real MinIO. It exits with 1 if a goal is missed.

faults      Publishes through splits, merges and kills, and compares what every kind of reader gets.
latency     Measures publishing beside a frozen store, and tail reads beside cold reads.
throughput  Measures cold reads against reads from bookies, and a cluster without tiering against an older version.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from performance.tiering import faults, latency, throughput

from magnetar.cli.framework.quantities import parse_size
from testing.minio_server import MINIO, minio_server
from testing.released_version import RELEASED

RUNS = {"faults": (faults.run, "2GB"), "latency": (latency.run, "500MB"), "throughput": (throughput.run, "1GB")}
"""Each run with its full size."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", choices=RUNS)
    parser.add_argument("--size", type=parse_size, help="the bytes to archive; kills and durations shrink with it")
    parser.add_argument("--against", default=RELEASED, help="the commit of the older version")
    parser.add_argument("--data-dir", type=Path, default=Path(), help="on the disk to measure")
    asked, began = parser.parse_args(), time.monotonic()
    if not MINIO.exists():
        parser.error("MinIO is missing: run `make minio`")
    run, full = RUNS[asked.run]
    asked.size = asked.size or parse_size(full)
    asked.scale = min(1.0, asked.size / parse_size(full))
    with tempfile.TemporaryDirectory(prefix="magnetar-tiering-", dir=asked.data_dir) as name:
        folder = Path(name).resolve()
        with minio_server(folder / "minio") as minio:
            is_met = asyncio.run(run(folder, minio, asked))
    print(f"{asked.run}: {'all goals met' if is_met else 'A GOAL WAS MISSED'} ({time.monotonic() - began:.0f} s)")
    sys.exit(not is_met)


if __name__ == "__main__":
    main()
