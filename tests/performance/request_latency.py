"""Compares the latency of a request with that of one job, from `send` until its handler starts.

A standalone server, the worker and the caller are three processes. Jobs and requests alternate, one at a time, with a
pause in which the previous acknowledgement is stored. The goal is a ratio of the medians of at most 2.5.
"""

import asyncio
import subprocess
import sys
import time
from statistics import median

from magnetar.client import connect, sync
from magnetar.client.testing import standalone

ROUNDS, WARM_UP = 400, 50
PAUSE_S = 0.005
RATIO_MAX = 2.5

WORKER = """
import os, sys, time
from magnetar.client.sync import connect

def note(message):
    if message.payload == b"job":
        os.write(1, b"%f\\n" % time.monotonic())

def blocking(message):
    note(message)
    message.reply(b"done")

async def asynchronous(message):
    note(message)
    await message.areply(b"done")

with connect(sys.argv[1]) as client, client.queue_consumer(sys.argv[2], subscription="workers") as queue:
    queue.run(globals()[sys.argv[2]])
"""


def blocking(server):
    with sync.connect(server) as client, client.producer("blocking") as producer:
        rounds = []
        for _ in range(ROUNDS):
            time.sleep(PAUSE_S)
            sent = time.monotonic()
            producer.send(b"job")
            time.sleep(PAUSE_S)
            asked = time.monotonic()
            client.request("blocking", b"request")
            rounds.append((sent, time.monotonic() - asked))
        return rounds


async def asynchronous(server):
    async with connect(server) as client, client.producer("asynchronous") as producer:
        rounds = []
        for _ in range(ROUNDS):
            await asyncio.sleep(PAUSE_S)
            sent = time.monotonic()
            await producer.send(b"job")
            await asyncio.sleep(PAUSE_S)
            asked = time.monotonic()
            await client.request("asynchronous", b"request")
            rounds.append((sent, time.monotonic() - asked))
        return rounds


def measure(server, kind):
    """Returns the median seconds of a job and of a request."""
    with subprocess.Popen([sys.executable, "-c", WORKER, server, kind], stdout=subprocess.PIPE) as worker:
        try:
            rounds = blocking(server) if kind == "blocking" else asyncio.run(asynchronous(server))
        finally:
            worker.terminate()
        jobs = [float(started) - sent for started, (sent, _) in zip(worker.stdout, rounds, strict=True)]
    return median(jobs[WARM_UP:]), median(seconds for _, seconds in rounds[WARM_UP:])


def main():
    ratios = []
    with standalone() as server:
        for kind in ("asynchronous", "blocking"):
            job_s, request_s = measure(server, kind)
            ratios.append(request_s / job_s)
            print(f"{kind}: job {job_s * 1e3:.2f} ms, request {request_s * 1e3:.2f} ms, ratio {ratios[-1]:.2f}")
    sys.exit(max(ratios) > RATIO_MAX)


if __name__ == "__main__":
    main()
