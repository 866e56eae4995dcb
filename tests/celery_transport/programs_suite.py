"""The manual's recipes for switching brokers, and for other people's programs: `make suite NAME=celery-programs`.

The programs are installed into environments of their own, together with Magnetar but without its dependencies.
"""

import json
import os
import random
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import pytest
from celery_transport.world import PATIENCE_S, World, until
from kombu import Connection, Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

from magnetar.integrations.celery import Refused
from testing.checkout import ROOT
from testing.ports import free_port, free_ports

pytestmark = pytest.mark.timeout(1200)

UV = Path(sys.executable).with_name("uv")
MODULE = "magnetar.integrations.celery"

DJANGO_SETTINGS = f"""
import {MODULE}

SECRET_KEY = "test"
INSTALLED_APPS = ["django_celery_beat"]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "site.sqlite3"}}}}
"""
DJANGO_APP = """
import celery
app = celery.Celery("site")
app.config_from_object("django.conf:settings", namespace="CELERY")
"""
PERIODIC_TASK = """
from django_celery_beat.models import IntervalSchedule, PeriodicTask
interval = IntervalSchedule.objects.create(every=1, period="seconds")
PeriodicTask.objects.create(name="tick", task="work", args='["django"]', interval=interval)
"""
DAG = """
import datetime, os, pathlib
from airflow.sdk import DAG, task

@task
def first():
    return 41

@task
def second(number):
    pathlib.Path(os.environ["AIRFLOW_HOME"], f"answer {number + 1}").touch()

with DAG("shop", schedule="@once", start_date=datetime.datetime(2025, 1, 1), is_paused_upon_creation=False):
    second(first())
"""


def installed(name, *packages):
    """Returns the folder with the programs of an environment."""
    folder = Path(sys.prefix, "celery-programs", name)
    subprocess.run([UV, "venv", "-q", "--allow-existing", "--python", sys.executable, folder], check=True)
    for arguments in packages, ["--no-deps", "--reinstall", ROOT]:
        subprocess.run([UV, "pip", "install", "-q", "--python", folder, *arguments], check=True)
    return folder / "bin"


@pytest.fixture(scope="module")
def tools():
    return installed("tools", "celery", "flower", "django-celery-beat", "eventlet")


def run(world, *command, **variables):
    assert world.spawn("command", *command, **variables).wait(5 * PATIENCE_S) == 0, world.log("command")
    return world.log("command")


def get(url):
    with suppress(httpx.TransportError):
        return httpx.get(url, trust_env=False).raise_for_status().text
    return ""


def test_the_celery_command_works_without_an_application(tmp_path, url, tools):
    with World(tmp_path, url) as world:

        def celery(*arguments):
            return run(world, tools / "celery", "-b", url, *arguments, CELERY_CONFIG_MODULE=MODULE)

        celery("call", "work", "--args", '["purged"]')
        assert "Purged 1 message" in celery("purge", "-f")
        world.python = tools / "python"
        world.start("one", "eventlet")
        celery("call", "work", "--args", '["called"]')
        world.until_done("called")
        assert "pong" in celery("inspect", "ping", "-d", "one@test", "-t", "30")
        world.stop("one")
        assert "AttributeError" not in world.log("one")


def test_programs_that_live_long_continue_after_each_server_has_restarted(tmp_path, tools):
    broker_port, flower_port, port, _ = free_ports(4)
    url, flower = f"magnetar://127.0.0.1:{port}/shop/tasks", f"http://127.0.0.1:{flower_port}"
    servers = {
        "broker": ["standalone", "--data-dir", "data", "--port", broker_port, "--http-port", 0, "--gateway-port", 0,
                   "--no-console"],
        "gateway": ["gateway", "--server", f"127.0.0.1:{broker_port}", "--port", port],
    }  # fmt: skip
    pools, schedule = ("prefork", "gevent"), {"tick": {"task": "work", "schedule": 1, "args": ["beat"]}}
    with World(tmp_path, url, beat_schedule=schedule, task_send_sent_event=True) as world:

        def serve(name):
            world.spawn(name, sys.executable, "-m", "magnetar", *servers[name])
            until(lambda: "gRPC at" in world.log(name))

        def is_seen_by_flower(pool):
            sent = world.send("work", pool, queue=pool)
            time.sleep(2)
            task = httpx.get(f"{flower}/api/task/info/{sent.id}", trust_env=False)
            return task.is_success and task.json()["sent"] and task.json()["succeeded"]

        def check_all():
            for pool in pools:
                until(lambda pool=pool: is_seen_by_flower(pool))
            until(lambda: world.backlog() == 0)
            before = world.counts("done")
            until(lambda: all(world.counts("done")[name] >= before[name] + 3 for name in ("beat", "django")))
            assert len(world.app.control.ping(timeout=PATIENCE_S, limit=len(pools))) == len(pools)

        for name in servers:
            serve(name)
        (tmp_path / "site_settings.py").write_text(DJANGO_SETTINGS)
        (tmp_path / "site_app.py").write_text(DJANGO_APP)
        django, celery = {"DJANGO_SETTINGS_MODULE": "site_settings"}, [tools / "python", "-m", "celery", "-b", url]
        run(world, tools / "python", "-m", "django", "migrate", **django)
        run(world, tools / "python", "-m", "django", "shell", "-c", PERIODIC_TASK, **django)
        world.spawn("django", *celery, "-A", "site_app", "beat", "-S", "django", **django)
        options = "--address=127.0.0.1", f"--port={flower_port}"
        world.spawn("flower", *celery, "flower", *options, CELERY_CONFIG_MODULE=MODULE, FLOWER_UNAUTHENTICATED_API="1")
        world.launch("beat", "beat")
        for pool in pools:
            world.start(pool, pool, "-c", "1", "-E", "-Q", f"celery,{pool}")
        until(lambda: get(f"{flower}/healthcheck"))
        check_all()
        # The outage of the broker outlasts the time limit of a call.
        outages = ("gateway", signal.SIGTERM, 5), ("gateway", signal.SIGKILL, 5), ("broker", signal.SIGKILL, 40)
        for name, sign, outage_s in outages:
            world.send("work", due := f"due without {name} {sign}", countdown=outage_s / 2)
            os.kill(world.workers[name].pid, sign)
            world.workers[name].wait()
            with pytest.raises(OperationalError):
                world.send("work", "impatient", timeout=1)
            time.sleep(outage_s)
            serve(name)
            check_all()
            assert world.counts("done")[due] == 1


@pytest.fixture
def redis_port(tmp_path, monkeypatch):
    """Starts Debian's Redis, and lets this process and its workers import the client."""
    folder, port = Path(sys.prefix, "celery-programs", "redis"), free_port()
    subprocess.run([UV, "pip", "install", "-q", "--python", sys.executable, "--target", folder, "redis<7"], check=True)
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        assert any("Ready to accept" in line for line in process.stdout)
        yield port
        process.terminate()


@pytest.mark.parametrize("source", ["redis", "magnetar"])
def test_the_steps_for_switching_brokers_run_each_task_once(tmp_path, url, served, namespace, redis_port, source):
    def is_empty():
        if source == "redis":
            keys = subprocess.check_output(["redis-cli", "-p", str(redis_port), "--scan"]).split()
            return not any(key == b"unacked" or key.startswith(b"celery") for key in keys)
        counts = json.loads(get(f"{served['gateway']}/v1/topics/{namespace}/celery/subscriptions/celery/backlog"))
        return old.backlog() == counts["scheduled"] == 0

    urls, pool = {"redis": f"redis://127.0.0.1:{redis_port}", "magnetar": url}, ("prefork", "-c", "2")
    with World(tmp_path, urls.pop(source), task_acks_late=False) as old, World(tmp_path, *urls.values()) as new:
        old.start("old", *pool)
        new.start("new", *pool)
        old.send("gate", "running", link=old.app.signature("work", ["late child"], immutable=True, priority=6))
        old.send("parent", "child", countdown=1)
        old.send("flaky", "retried")
        old.send("work", "delayed", countdown=15)
        revoked = old.send("work", "revoked", countdown=15)
        new.send("parent", "switched")
        for world in old, new:
            world.app.control.revoke(revoked.id)
        until(is_empty)
        old.workers["old"].terminate()
        until(lambda: "Warm shutdown" in old.log("old"))
        time.sleep(2)  # The worker's last request to Redis waits for a second.
        (tmp_path / "open").touch()
        assert old.workers["old"].wait(PATIENCE_S) == 0
        assert not is_empty()  # This is why the manual says to check again.
        old.start("again", *pool)
        until(is_empty)
        old.stop("again")
        assert is_empty()
        new.until_done("switched")
        expected = {"child": "old", "retried": "old", "delayed": "old", "late child": "again", "switched": "new"}
        assert sorted((one.name, one.worker) for one in new.records("done")) == sorted(expected.items())


def routed_by(urls, seed):
    """Lets services bind and delete queues and send messages at random, and returns what each queue then has."""
    chance, received = random.Random(seed), {}
    exchanges = [Exchange(f"{kind}{seed}", kind) for kind in ("direct", "topic")]
    names, keys = [f"queue{seed}-{number}" for number in range(4)], ["a.b", "a.c", "b.c", "a.b.c"]
    with ExitStack() as stack:
        sender, *services = (stack.enter_context(Connection(url)) for url in urls)
        for number in range(60):
            exchange, index, action = chance.choice(exchanges), chance.randrange(len(names)), chance.random()
            owner = services[index % len(services)].default_channel
            if action < 0.25:
                key = chance.choice(keys if exchange.type == "direct" else [*keys, "a.*", "a.#", "#", "*.c"])
                Queue(names[index], exchange, key)(owner).declare()
            elif action < 0.3:
                Queue(names[index])(owner).delete()
            else:
                with suppress(Refused):  # Redis drops a message for which there is no queue.
                    sender.Producer(exchange=exchange).publish(number, chance.choice(keys), priority=number % 10)
        for name in names:
            queue, messages = Queue(name)(sender.default_channel), []
            count = queue.queue_declare().message_count
            with sender.Consumer([queue], on_message=messages.append, no_ack=True):
                while len(messages) < count:
                    sender.drain_events(timeout=PATIENCE_S)
            received[name] = sorted(message.payload for message in messages)
    return received


@pytest.mark.parametrize("seed", range(2))
def test_messages_reach_the_same_queues_as_on_redis(url, redis_port, seed):
    expected = routed_by([f"redis://127.0.0.1:{redis_port}"] * 3, seed)
    assert sum(map(len, expected.values())) > 10
    assert routed_by([";".join([url] * count) for count in (1, 2, 3)], seed) == expected  # Each has its own routes.


def test_a_worker_follows_priorities_and_the_routes_of_other_services_as_on_redis(tmp_path, url, redis_port):
    orders = []
    for index, broker in enumerate([f"redis://127.0.0.1:{redis_port}", url]):
        (folder := tmp_path / str(index)).mkdir()
        with (
            World(folder, broker, has_routes=True, worker_prefetch_multiplier=1) as world,
            World(folder, [broker] * 2) as other,
        ):
            world.start("one", "prefork", "-c", "1")
            other.send(
                "work",
                "routed",
                exchange=Exchange("media", "topic"),
                routing_key="news.sport",
                declare=[Exchange("media", "topic")],
            )
            other.send("work", "broadcast", queue=Broadcast("everyone"), declare=[Exchange("everyone", "fanout")])
            world.until_done("routed", "broadcast", timeout_s=20)
            world.send("gate", "gate")
            until(lambda world=world: "gate" in world.counts("start"))
            for number in range(20):
                world.send("work", f"{number * 7 % 10} {number}", 0.05, priority=number * 7 % 10)
            time.sleep(2)  # The worker returns what its waiting pulls have brought in.
            (folder / "open").touch()
            until(lambda world=world: len(world.records("done")) == 22)
            orders.append([one.name for one in world.records("done")[2:]])
    assert orders[0] == orders[1]


def test_airflow_runs_a_dag(tmp_path, url):
    airflow, port = installed("airflow", "apache-airflow[celery]>=3.1,<4") / "airflow", free_port()
    for path, text in ("config/airflow_local_settings.py", f"import {MODULE}\n"), ("dags/shop.py", DAG):
        (tmp_path / path).parent.mkdir()
        (tmp_path / path).write_text(text)
    variables = {
        "PYTHONPATH": "",
        "AIRFLOW_HOME": str(tmp_path),
        "AIRFLOW__CORE__EXECUTOR": "CeleryExecutor",
        "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
        "AIRFLOW__CORE__EXECUTION_API_SERVER_URL": f"http://127.0.0.1:{port}/execution/",
        "AIRFLOW__API__BASE_URL": f"http://127.0.0.1:{port}",
        "AIRFLOW__CELERY__BROKER_URL": url,
        "AIRFLOW__CELERY__OPERATION_TIMEOUT": "30",
        "AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT": "120",
        "AIRFLOW__CELERY_BROKER_TRANSPORT_OPTIONS__LEASE_TIMEOUT": "120",
    }
    with World(tmp_path, url) as world:
        run(world, airflow, "db", "migrate", **variables)
        run(world, airflow, "dags", "reserialize", **variables)
        world.spawn("api", airflow, "api-server", "--host", "127.0.0.1", "--port", port, "--workers", 1, **variables)
        until(lambda: get(f"http://127.0.0.1:{port}/api/v2/version"), 300)
        world.spawn("worker", airflow, "celery", "worker", "--concurrency", 1, "--skip-serve-logs", **variables)
        world.spawn("scheduler", airflow, "scheduler", "--skip-serve-logs", **variables)
        until((tmp_path / "answer 42").exists, 400)
        until(lambda: world.backlog("default") == 0)
