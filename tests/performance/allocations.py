"""How many objects a broker's Python allocates for a batch, beside the last release: `make allocations`.

Python does not count them, so a few lines of C do, between its object allocator and its callers (PEP 445). They are
compiled for the measurement, by `cc`, and loaded by each process of the cluster when its interpreter starts. What
Python takes from its free lists is not asked for, and not counted.
"""

import argparse
import asyncio
import os
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

from magnetar.cli.bench import local_cluster
from magnetar.cli.bench.payloads import generated
from magnetar.cli.bench.target import target
from magnetar.cli.bench.topics import new_producers, new_topics
from magnetar.cli.framework.command import CommandFailed
from magnetar.client import MagnetarError, Producer, connect

COUNTER = r"""
#include <fcntl.h>
#include <stddef.h>
#include <sys/mman.h>
#include <unistd.h>

typedef struct {
    void *context;
    void *(*malloc)(void *, size_t);
    void *(*calloc)(void *, size_t, size_t);
    void *(*realloc)(void *, void *, size_t);
    void (*free)(void *, void *);
} Allocator;
void PyMem_GetAllocator(int domain, Allocator *allocator);
void PyMem_SetAllocator(int domain, Allocator *allocator);

static const int OBJECTS = 2;
static Allocator python;
static unsigned long *count;

static void *counted_malloc(void *context, size_t size) { ++*count; return python.malloc(context, size); }
static void *counted_calloc(void *context, size_t n, size_t size) { ++*count; return python.calloc(context, n, size); }

void count_into(const char *path) {
    int file = open(path, O_RDWR | O_CREAT, 0600);
    if (file < 0 || ftruncate(file, sizeof *count)) return;
    count = mmap(NULL, sizeof *count, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    if (count == MAP_FAILED) return;
    PyMem_GetAllocator(OBJECTS, &python);
    Allocator counted = python;
    counted.malloc = counted_malloc;
    counted.calloc = counted_calloc;
    PyMem_SetAllocator(OBJECTS, &counted);
}
"""
START = """
import ctypes, os
folder = os.path.dirname(__file__)
ctypes.CDLL(os.path.join(folder, "counter.so")).count_into(os.path.join(folder, str(os.getpid())).encode())
"""
BATCHES = 5000
LOADS = (
    ("batches of 1,000 messages to one topic", 1, 1000, 32),
    ("batches of 10 messages to 300 topics in turn", 300, 10, 512),
)
"""Topics, messages a batch, batches in flight."""


def main(data_dir: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="magnetar-allocations-") as name:
        folder = Path(name)
        (folder / "counter.c").write_text(COUNTER)
        compiler = ["cc", "-O2", "-shared", "-fPIC", "-o", str(folder / "counter.so"), str(folder / "counter.c")]
        try:
            subprocess.run(compiler, check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            sys.exit(f"needs a C compiler named cc: {error}")
        (folder / "sitecustomize.py").write_text(START)
        os.environ["PYTHONPATH"] = os.pathsep.join([name, *filter(None, [os.environ.get("PYTHONPATH")])])
        with target(None, local_cluster.ClusterSize(3, 1), data_dir) as cluster:
            broker = next(member.process.pid for member in cluster.members if member.name == "broker0")
            asyncio.run(measure(cluster.servers, folder / str(broker)))


def measure_the_release(data_dir: Path) -> int:
    """Returns an exit code."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    from testing.released_version import RELEASED, released_environment

    print(f"commit {RELEASED}:", flush=True)
    with tempfile.TemporaryDirectory(prefix="magnetar-released-") as name:
        command = [sys.executable, __file__, "--alone", "--data-dir", str(data_dir)]
        return subprocess.run(command, env={**os.environ, **released_environment(Path(name))}).returncode


async def measure(servers: str, counter: Path) -> None:
    async with connect(servers, timeout=60.0) as client:
        for load, topics, messages, in_flight in LOADS:
            async with new_topics(client, topics) as names, new_producers(client, names) as producers:
                await publish(producers, messages, in_flight)
                before = count_of(counter)
                await publish(producers, messages, in_flight)
                print(f"{load}: {(count_of(counter) - before) / BATCHES:.0f} allocations a batch")


async def publish(producers: list[Producer], messages: int, in_flight: int) -> None:
    """BATCHES batches of 100 B messages."""
    payloads = generated(100, 0, messages)
    left = iter(range(BATCHES))

    async def send() -> None:
        for number in left:
            await producers[number % len(producers)].send_many(payloads.next().payloads)

    async with asyncio.TaskGroup() as senders:
        for _ in range(in_flight):
            senders.create_task(send())


def count_of(counter: Path) -> int:
    (count,) = struct.unpack("L", counter.read_bytes())
    return int(count)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data-dir", type=Path, default=Path(), help="on a disk")
    parser.add_argument("--alone", action="store_true", help="only the version that Python imports")
    asked = parser.parse_args()
    try:
        main(asked.data_dir)
        if not asked.alone:
            sys.exit(measure_the_release(asked.data_dir))
    except (CommandFailed, MagnetarError) as error:
        sys.exit(str(error))
