"""Celery's workers under faults, with many delayed tasks, and in large numbers: `make suite NAME=celery`."""

import itertools
import json
import os
import random
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import psutil
import pytest
from celery_transport.world import World, until
from gateway.clients.test_rolling_restart import GatewayRole

from magnetar.integrations.celery import batch
from magnetar.integrations.celery._messages import EARLY_S
from testing.ports import free_ports
from testing.role_processes import Cluster

pytestmark = pytest.mark.timeout(1200)

TASKS = int(os.environ.get("TASKS") or 5000)
DELAYED = int(os.environ.get("DELAYED") or 100_000)
WORKERS = int(os.environ.get("WORKERS") or 200)
LEASE_S = 20
FAULT_EVERY_S = 8
SENDERS = 8
POOLS = [("prefork", "-c", "4", "--max-tasks-per-child", "200"), ("gevent", "-c", "20"), ("threads", "-c", "10")]
POOLS_BY_NAME = {pool[0]: slot for slot, pool in enumerate(POOLS)}


def start_gateways(cluster, folder):
    ports = free_ports(4)
    for number in range(2):
        name = f"gateway{number}"
        arguments = ["gateway", "--server", cluster.servers, "--port", str(ports[2 * number]), "--output", "json"]
        cluster.roles[name] = GatewayRole(name, arguments, folder / f"{name}.errors")
        cluster.roles[name].start()
        cluster.roles[name].wait_served()
    return ";".join(f"magnetar://127.0.0.1:{port}" for port in ports[::2])


def test_a_task_repeats_only_if_its_worker_was_killed(tmp_path):
    rng, numbers, killed = random.Random(1), itertools.count(), []
    (tmp_path / "cluster").mkdir()
    with (
        Cluster(tmp_path / "cluster") as cluster,
        World(tmp_path, start_gateways(cluster, tmp_path), {"lease_timeout": LEASE_S}) as world,
    ):
        running = {}

        def start_worker(slot):
            running[slot] = f"{POOLS[slot][0]}{next(numbers)}"
            world.launch(running[slot], "worker", "-n", running[slot], "-P", *POOLS[slot])

        def inflict(victim):
            if victim in POOLS_BY_NAME:
                killed.append(running[POOLS_BY_NAME[victim]])
                world.kill(killed[-1])
                start_worker(POOLS_BY_NAME[victim])
            else:
                cluster.roles[victim].kill()
                cluster.roles[victim].start()
                cluster.roles[victim].wait_served()

        def send(name, seconds, countdown):
            due_s[name] = time.time() + countdown
            world.send("work", name, seconds, countdown=countdown)

        for slot in range(len(POOLS)):
            start_worker(slot)
        victims = ["prefork", "gateway0", "broker0", "gevent", "gateway1", "broker1", "threads"] * 2
        due_s = {}
        for turn, victim in enumerate(victims):
            began_s = time.monotonic()
            plans = []
            for number in range(turn * TASKS // len(victims), (turn + 1) * TASKS // len(victims)):
                countdown = rng.uniform(0, 2 * LEASE_S) if rng.random() < 0.1 else 0
                seconds = 1.5 * LEASE_S if number % 250 == 0 else rng.uniform(0, 0.2)
                plans.append((str(number), seconds, countdown))
            with ThreadPoolExecutor(SENDERS) as senders:
                sends = [senders.submit(send, *plan) for plan in plans]
                sends[len(sends) // 2].result()
                inflict(victim)  # Tasks are being sent and run meanwhile.
                for one in sends:
                    one.result()
            time.sleep(max(0, began_s + FAULT_EVERY_S - time.monotonic()))
        world.until_done(*due_s, timeout_s=600)
        until(lambda: world.backlog() == 0)
        starts = defaultdict(list)
        for record in world.records("start"):
            starts[record.name].append(record)
        repeated = {name: [one.worker for one in own] for name, own in starts.items() if len(own) > 1}
        print(f"{len(due_s)} tasks ran through {len(victims)} kills, and {len(repeated)} of them more than once")
        assert {name: workers for name, workers in repeated.items() if not set(workers[:-1]) <= set(killed)} == {}
        assert all(len(set(workers)) == len(workers) for workers in repeated.values())
        early = [(own[0].worker, due_s[name] - own[0].time_s) for name, own in starts.items()]
        print("early:", [(worker, round(early_s, 3)) for worker, early_s in early if early_s > 0])
        # A timer of gevent is early by as long as the worker was preempted while it set the timer.
        assert [one for one in early if one[1] > (1 if one[0].startswith("gevent") else 0)] == []
        assert all(world.workers[name].poll() is None for name in running.values())


def test_the_memory_of_a_worker_does_not_grow_with_delayed_tasks(tmp_path, url):
    """Half of the tasks are due in an hour, and half at the same moment during the test."""
    with World(tmp_path, url) as world:
        world.start("one", "solo")
        for number in range(200):
            world.send("work", f"first {number}")
        until(lambda: len(world.counts("done")) == 200)
        worker = psutil.Process(world.workers["one"].pid)
        before = most = worker.memory_info().rss
        began_s, due = time.monotonic(), None
        with batch():
            for number in range(DELAYED):
                if number == DELAYED // 2:
                    due = datetime.now(UTC) + timedelta(seconds=2 * (time.monotonic() - began_s) + EARLY_S + 5)
                world.send("work", str(number), eta=due or datetime.now(UTC) + timedelta(hours=1))
        while len(world.records("done")) < 200 + min(3000, DELAYED // 2):
            most = max(most, worker.memory_info().rss)
            time.sleep(0.5)
        print(json.dumps({"delayed": DELAYED, "before_mib": before >> 20, "most_mib": most >> 20}))
        assert most - before < 30 << 20


FLEET = """
import gc, os, sys, time
import celery.apps.worker, celery.backends.base, celery.concurrency.solo, celery.events.dispatcher
import celery.worker.autoscale, celery.worker.components, celery.worker.consumer, celery.worker.strategy
import magnetar.integrations.celery._transport
from celery_transport.app import app

app.finalize(), app.amqp, app.backend, app.control
gc.freeze()  # The forked workers then share the memory of these modules.
for number in range(int(sys.argv[1])):
    if os.fork() == 0:
        os.environ["CELERY_TEST_WORKER"] = name = f"w{number}"
        app.Worker(hostname=f"{name}@test", pool="solo", concurrency=1, queues=sys.argv[2], quiet=True).start()
        sys.exit()
    while open("records").read().count("ready") < number - 20:
        time.sleep(0.05)
os.wait()
"""


def test_one_gateway_serves_a_fleet_of_idle_workers_on_30_queues(tmp_path, served):
    port, queues, idle_s = free_ports(2)[0], [f"queue{number}" for number in range(30)], 60
    # All workers connect at once to reply to the ping, which can take two cores longer than Celery's default of 4 s.
    with World(tmp_path, f"magnetar://127.0.0.1:{port}/shop/fleet", broker_connection_timeout=30) as world:
        world.spawn(
            "gateway", sys.executable, "-m", "magnetar", "gateway", "--server", served["server"], "--port", port
        )
        until(lambda: "gRPC at" in world.log("gateway"))
        began_s = time.monotonic()
        world.spawn("fleet", sys.executable, "-c", FLEET, WORKERS, ",".join(queues))
        until(lambda: len(world.records("ready")) == WORKERS, 900)
        gateway, fleet = (psutil.Process(world.workers[name].pid) for name in ("gateway", "fleet"))
        groups = {"gateway": [gateway], "each worker": fleet.children()}
        print(f"{WORKERS} workers were ready after {time.monotonic() - began_s:.0f} s")
        time.sleep(15)  # The first pulls wait for less time than later ones.
        before_s = {one: sum(one.cpu_times()[:2]) for group in groups.values() for one in group}
        time.sleep(idle_s)
        for name, group in groups.items():
            cores = sum(sum(one.cpu_times()[:2]) - before_s[one] for one in group) / idle_s / len(group)
            start_s, mib = max(map(before_s.get, group)), max(one.memory_info().rss for one in group) >> 20
            print(f"{name}: {cores:.2%} of a core and {mib} MiB, after {start_s:.1f} s of CPU time for the start")
        assert len(world.app.control.ping(timeout=120, limit=WORKERS)) == WORKERS
        with batch():
            for queue in queues:
                world.send("work", queue, 5, queue=queue)
        world.until_done(*queues)
        assert len({one.worker for one in world.records("done")}) == min(WORKERS, len(queues))
        assert "will keep trying" not in world.log("fleet")
