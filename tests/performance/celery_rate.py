"""Compares Celery on a standalone server with Celery on Redis with `appendfsync always`.

- `rates`: one sender sends all tasks, singly and in a block, and one worker runs those that were sent singly.
- `mixes`: four idle workers of each pool finish generated mixes of short and long tasks.

It needs Debian's `redis-server` and the package `redis`.
"""

import argparse
import random
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager, nullcontext
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from celery_transport.world import World, until

from magnetar.integrations.celery import batch
from testing.ports import free_ports

COMMANDS = {
    "redis": ["redis-server", "--bind", "127.0.0.1", "--appendonly", "yes", "--appendfsync", "always", "--save", "",
              "--port"],
    "magnetar": [sys.executable, "-m", "magnetar", "standalone", "--data-dir", "data", "--port", "0", "--http-port",
                 "0", "--no-console", "--gateway-port"],
}  # fmt: skip
QUIET = "--without-mingle", "--without-gossip"
WORKERS = 4
QUEUES = [f"queue{number}" for number in range(8)]
MIXES = "burst", "block", "queues", "mixed", "trickle"


@contextmanager
def world_on(broker, data_dir):
    port, _ = free_ports(2)
    with (
        tempfile.TemporaryDirectory(dir=data_dir) as folder,
        Path(folder, "server.log").open("w") as log,
        subprocess.Popen([*COMMANDS[broker], str(port)], stdout=log, stderr=log, cwd=folder) as process,
    ):
        try:
            with World(Path(folder).resolve(), f"{broker}://127.0.0.1:{port}") as world:
                with world.app.connection_for_write() as connection:
                    connection.ensure_connection(max_retries=120, interval_start=0.5, interval_step=0)
                yield world
        finally:
            process.terminate()


def send_rate(world, tasks, queue, block):
    world.send("work", "first", queue=queue)
    began_s = time.monotonic()
    with block:
        for number in range(tasks):
            world.send("work", str(number), queue=queue)
    return tasks / (time.monotonic() - began_s)


def rates(world, tasks, concurrency):
    """Returns the tasks per second of single calls, of a block, which has no effect on Redis, and of the worker."""
    sent = send_rate(world, tasks, "celery", nullcontext()), send_rate(world, tasks, "other", batch())
    world.start("one", "prefork", "-c", str(concurrency), *QUIET)
    deadline_s = time.monotonic() + 300
    while len(done := world.records("done")) <= tasks:
        assert time.monotonic() < deadline_s, "the worker has not finished"
        time.sleep(1)
    return *sent, tasks / (done[-1].time_s - done[0].time_s)


def mixes(world, pool, multiplier):
    """Returns the seconds from the first call until the last task of each mix has finished."""
    concurrency = 1 if pool == "solo" else 2
    options = "-P", pool, "-c", str(concurrency), "--prefetch-multiplier", str(multiplier), "-Q", ",".join(QUEUES)
    for number in range(WORKERS):
        world.launch(f"w{number}", "worker", "-n", f"w{number}", *options, *QUIET)
    until(lambda: len(world.records("ready")) == WORKERS)
    for queue in QUEUES:
        world.send("work", queue, queue=queue)
    world.until_done(*QUEUES)
    return [time_of(world, mix, WORKERS * concurrency) for mix in MIXES]


def time_of(world, mix, slots):
    rng, durations = random.Random(mix), [1.0] * slots
    if mix in ("mixed", "trickle"):
        durations = [2.0 if rng.random() < 0.1 else rng.uniform(0, 0.2) for _ in range(8 * slots)]
    time.sleep(1)
    began_s = time.time()
    with batch() if mix == "block" else nullcontext():
        for number, seconds in enumerate(durations):
            world.send("work", f"{mix} {number}", seconds, queue=QUEUES[number if mix == "queues" else 0])
            time.sleep(0.4 / slots if mix == "trickle" else 0)
    world.until_done(*(f"{mix} {number}" for number in range(len(durations))))
    return world.records("done")[-1].time_s - began_s


def compare(title, columns, data_dir, measure, *arguments):
    print(f"{title:18}" + "".join(f"{column:>9}" for column in columns))
    rows = []
    for broker in COMMANDS:
        with world_on(broker, data_dir) as world:
            rows.append(measure(world, *arguments))
        print(f"{broker:18}" + "".join(f"{value:9.1f}" for value in rows[-1]), flush=True)
    print(f"{'ratio':18}" + "".join(f"{own / other:9.2f}" for other, own in zip(*rows, strict=True)))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", nargs="?", choices=["rates", "mixes"], default="rates")
    parser.add_argument("--tasks", type=int, default=5000)
    parser.add_argument("--concurrency", type=int, default=4)
    parser.add_argument("--pools", nargs="+", default=["prefork", "threads", "gevent", "solo"])
    parser.add_argument("--prefetch-multiplier", type=int, default=4)
    parser.add_argument("--data-dir", default=".")
    given = parser.parse_args()
    if given.what == "rates":
        compare("tasks/s", ["single", "block", "run"], given.data_dir, rates, given.tasks, given.concurrency)
    else:
        for pool in given.pools:
            compare(f"seconds, {pool}", MIXES, given.data_dir, mixes, pool, given.prefetch_multiplier)


if __name__ == "__main__":
    main()
