"""The Django application, through the example shop and its page in the manual."""

import json
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import textwrap
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import psycopg
import pytest
from docs.manual import ROOT, blocks_of

from magnetar.client import Schema
from magnetar.client.sync import connect
from magnetar.client.testing import wait_until_empty
from magnetar.integrations.outbox import status
from testing.forked_server import ForkedServer
from testing.forked_standalone import standalone
from testing.ports import free_port
from testing.postgres_server import postgres_server

SHOP = ROOT / "docs/examples/shop"
PAGE = ROOT / "docs/clients/django.md"
WAIT_S = 120.0

pytestmark = pytest.mark.timeout(300)


class Shop:
    """A copy of the example, and the processes that a test has started in it."""

    def __init__(self, folder):
        self.folder = Path(shutil.copytree(SHOP, folder / "shop"))
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(("PG", "DJANGO"))}
        self.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environment["HOME"] = str(folder)
        self.processes = []

    def use(self, postgres):
        self.environment |= {"PGHOST": postgres.host, "PGPORT": str(postgres.port), "PGUSER": "postgres"}
        self.environment["PGDATABASE"] = "postgres"

    def add(self, name, text):
        with (self.folder / "shop" / name).open("a") as file:
            file.write(textwrap.dedent(text))

    def start(self, *command):
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen(
                command, cwd=self.folder, env=self.environment, stdout=log, stderr=log, start_new_session=True
            )
        self.processes.append(process)
        return process

    def command(self, *arguments):
        return self.start(sys.executable, "manage.py", *arguments)

    def manage(self, *arguments, exit_code=0):
        assert self.command(*arguments).wait(WAIT_S) == exit_code, self.log

    @property
    def log(self):
        return (self.folder / "log").read_text()[-8000:]

    def until(self, condition):
        deadline = time.monotonic() + WAIT_S
        while not condition():
            assert time.monotonic() < deadline, self.log
            time.sleep(0.05)

    def close(self):
        for process in self.processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


@pytest.fixture
def shop(tmp_path):
    with closing(Shop(tmp_path)) as shop:
        yield shop


@pytest.fixture
def client(shop):
    with standalone() as address, connect(address) as client:
        shop.environment["MAGNETAR_SERVER"] = address
        yield client


@pytest.fixture
def postgres(shop):
    with postgres_server(free_port()) as server:
        shop.use(server)
        shop.manage("migrate")
        yield server


def rows(postgres, query):
    with psycopg.connect(postgres.dsn) as connection:
        return connection.execute(query).fetchall()


def stored(client, topic, **options):
    with client.reader(topic, stop="latest", **options) as reader:
        return list(reader)


def test_the_code_of_the_page_is_that_of_the_example():
    def lines(text):
        return "\n".join(line.strip() for line in text.splitlines())

    source = lines("".join(path.read_text() for path in SHOP.rglob("*.py")))
    assert [one.line for one in blocks_of(PAGE) if one.language == "python" and lines(one.text) not in source] == []


def test_the_commands_of_the_page_bill_an_order_and_stop_cleanly(shop, client):
    [commands] = [block.text.replace("8000", str(free_port())) for block in blocks_of(PAGE) if block.language == "sh"]
    ending = "touch ordered; until [ -e billed ]; do sleep 0.1; done; for p in $(jobs -p); do kill $p; wait $p; done"
    session = shop.start("bash", "-ec", commands + ending)
    shop.until((shop.folder / "ordered").exists)
    with closing(sqlite3.connect(shop.folder / "shop.db", timeout=WAIT_S)) as database:
        query = "SELECT reference, cents, is_sent FROM shop_invoice"
        shop.until(lambda: database.execute(query).fetchall() == [("first", 1200, 1)])
    (shop.folder / "billed").touch()
    assert session.wait(WAIT_S) == 0, shop.log


MORE_TESTS = """
    import json
    from datetime import timedelta
    from io import StringIO
    from unittest.mock import patch

    from django.core import checks
    from django.core.management import CommandError, call_command
    from django.db import transaction
    from django.utils import timezone
    from pydantic import create_model

    from magnetar.client.testing import deliver_scheduled
    from magnetar.integrations.django import Outbox, client, worker
    from magnetar.integrations.django.models import OutboxRow
    from magnetar.integrations.django.tasks import signals
    from shop import workers
    from shop.tasks import task

    calls = []


    @task(takes_context=True)
    async def note(context, *args, **kwargs):
        calls.append((context.attempt, context.task_result.id, args, kwargs))
        return 7


    class MoreTests(TestCase):
        def test_the_migrations_match_the_models(self):
            call_command("makemigrations", "--check", "--dry-run")

        def test_a_misspelt_setting_fails_the_checks(self):
            with self.settings(MAGNETAR={"SERVERS": "x"}):
                assert [one.id for one in checks.run_checks()] == ["magnetar.E001"]

        def test_a_refused_schema_is_found_before_the_deployment_and_can_be_repaired_after_it(self):
            def found():
                return [(one.id, one.is_serious()) for one in checks.run_checks(None, ["magnetar"], True)]

            with client.connection() as connected:
                connected.admin.schemas.register("refunds-value", create_model("Refund", id=(int, ...)))
            assert found() == []
            refunds = Outbox("refunds", schema=create_model("Refund", id=(int, ...), reason=(str, ...)))
            assert found() == [("magnetar.W002", False)]
            with self.settings(MAGNETAR={"SERVER": "no port"}):
                assert found() == [("magnetar.W003", False)]
            refunds.send({"id": 1, "reason": ""}, key="k")
            with self.assertRaisesMessage(CommandError, "cannot be published"):
                call_command("magnetar_relay", "--no-wait", stdout=StringIO(), stderr=StringIO())
            call_command("magnetar_repair", "--topic", "refunds", stdout=(out := StringIO()))
            call_command("magnetar_relay", "--no-wait", stdout=out)
            assert out.getvalue() == "repaired 1 row\\npublished 1 message\\n"

        def test_workers_are_selected_by_name(self):
            call_command("magnetar_worker", "billing", "--dry-run", stdout=(out := StringIO()))
            assert out.getvalue() == "billing: orders (8 at once)\\n"
            with self.assertRaisesMessage(CommandError, "use billing, orders, tasks, tasks.default"):
                call_command("magnetar_worker", "biling")

        def test_a_task_runs_only_if_its_transaction_commits_and_not_before_its_time(self):
            finished = []
            signals.task_finished.connect(note_it := lambda task_result, **_: finished.append(task_result.return_value))
            self.addCleanup(signals.task_finished.disconnect, note_it)
            with transaction.atomic():
                note.enqueue("rolled back")
                transaction.set_rollback(True)
            now = note.enqueue(1, text={"a": None})
            later = note.using(run_after=timezone.now() + timedelta(hours=1)).enqueue()
            with self.assertRaisesMessage(TypeError, "must be strings"):
                note.enqueue({1: 2})
            assert run_workers() == 1
            with client.connection() as connected:
                deliver_scheduled(connected, "tasks.default")
            assert run_workers() == 1
            assert calls == [(1, now.id, (1,), {"text": {"a": None}}), (1, later.id, (), {})]
            assert finished == [7, 7]

        def test_an_async_handler_works_in_the_transaction_of_the_test(self):
            Invoice.objects.create(reference="r", cents=1)
            Outbox("sent").send(b"")
            with patch.dict("magnetar.integrations.django._workers._declared"):

                @worker(client.queue_consumer("sent", subscription="sent"))
                async def mark(message):
                    await Invoice.objects.aupdate(is_sent=True)

                assert run_workers("sent") == 1
            assert Invoice.objects.get().is_sent

        def test_a_task_can_be_sent_without_the_outbox(self):
            backend = "magnetar.integrations.django.tasks.MagnetarBackend"
            options = {"OUTBOX": None, "TOPIC_PREFIX": "x."}
            with self.settings(TASKS={"default": {"BACKEND": backend, "OPTIONS": options}}):
                note.enqueue(5)
            with client.connection() as connected, connected.reader("x.default") as reader:
                assert json.loads(reader.receive(30).payload)["args"] == [5]
            assert not OutboxRow.objects.exists()
"""


def test_the_tests_of_a_project_run_its_workers_and_tasks(shop, client):
    shop.add("tests.py", MORE_TESTS)
    shop.manage("test")
    assert "Ran 8 tests" in shop.log


FRAGILE_WORKERS = """
    from shop.tasks import task

    plain, coroutine = (client.queue_consumer("jobs", subscription=name, dead_letter=DeadLetter(1)) for name in "pc")


    @worker(plain, concurrency=1)
    def store(message):
        try:
            Invoice.objects.create(reference=f"p{message.payload.decode()}", cents=1)
        except Exception as error:
            raise RuntimeError("the invoice is not stored") from error


    @worker(coroutine)
    async def store_in_a_coroutine(message):
        await Invoice.objects.acreate(reference=f"c{message.payload.decode()}", cents=1)


    @task(takes_context=True)
    def fail(context):
        raise ValueError(f"attempt {context.attempt}")
"""

THIRD_CALLS_WAIT = """
    import os
    import time

    from django.db.models.signals import pre_save
    from django.dispatch import receiver

    saved = []


    @receiver(pre_save, sender=Invoice)
    def wait_for_the_restart(instance, **_):
        saved.append(instance.reference)
        while saved.count(instance.reference) > 2 and not os.path.exists("restarted"):
            time.sleep(0.05)
"""
"""A call would use up its attempt if the database returned between its failure and the worker's check for an outage."""


def test_a_restart_of_the_database_makes_no_dead_letters_but_a_failing_task_does(shop, client, postgres):
    shop.add("workers.py", FRAGILE_WORKERS + THIRD_CALLS_WAIT)
    shop.add("settings.py", 'TASKS["default"]["OPTIONS"] = {"ATTEMPTS": 2, "RETRY_DELAY": 0.1, "OUTBOX": None}\n')
    workers = shop.command("magnetar_worker")

    def handled(count):
        shop.until(lambda: rows(postgres, "SELECT count(*) FROM shop_invoice") == [(2 * count,)])
        for subscription in "pc":  # A row is visible before its handler has the database's response.
            wait_until_empty(client, "jobs", subscription, timeout=WAIT_S)

    with client.producer("jobs") as jobs:
        jobs.send(b"1")
        handled(1)
        postgres.stop()
        postgres.start()
        jobs.send(b"2")  # The handler's thread has a dead connection.
        handled(2)
        assert "postponed" not in shop.log
        postgres.stop()
        jobs.send(b"3")
        shop.until(lambda: shop.log.count("postponed") >= 4)
        assert stored(client, "jobs.p.dead") == []
        postgres.start()
        (shop.folder / "restarted").touch()
        handled(3)
    shop.manage("shell", "-c", "from shop.workers import fail; fail.enqueue()")
    with client.queue_consumer("tasks.default.tasks.dead", subscription="s", start="earliest") as dead:
        assert dead.receive(WAIT_S).properties["dead-letter.reason"] == "ValueError: attempt 2"
    workers.terminate()
    assert workers.wait(WAIT_S) == 0, shop.log


MAILING_WORKERS = """
    from asgiref.sync import sync_to_async

    from shop.tasks import task


    def mail(address):
        with open("mails", "a") as file:
            print(address, file=file)
        Invoice.objects.create(reference=address, cents=1)


    @task
    def welcome(address):
        mail(address)


    @worker(client.queue_consumer("jobs", subscription="c"), concurrency=1)
    async def welcome_in_a_coroutine(message):
        await sync_to_async(mail)(message.payload.decode())


    @worker(client.queue_consumer("clicks", subscription="d"))
    def count_without_the_database(message):
        open("counted", "x").close()
"""


def enqueue(client, name, *calls):
    with client.producer("tasks.default") as queue:
        queue.send_many(json.dumps({"id": "", "task": name, "args": args, "kwargs": {}}).encode() for args in calls)


def test_no_handler_starts_while_its_database_is_known_to_be_down(shop, client, postgres):
    shop.add("workers.py", MAILING_WORKERS)
    postgres.stop()
    enqueue(client, "shop.workers.welcome", ["t1"], ["t2"])
    with client.producer("jobs") as jobs:
        jobs.send_many([b"c1", b"c2"])
    shop.command("magnetar_worker", "--concurrency", "1")
    shop.until(lambda: shop.log.count("postponed") >= 8 and len((shop.folder / "mails").read_text().split()) >= 2)
    with client.producer("clicks") as clicks:
        clicks.send(b"")
    shop.until((shop.folder / "counted").exists)
    assert sorted((shop.folder / "mails").read_text().split()) == ["c1", "t1"]
    postgres.start()
    shop.until(lambda: rows(postgres, "SELECT count(*) FROM shop_invoice") == [(4,)])
    assert sorted((shop.folder / "mails").read_text().split()) == ["c1", "c1", "c2", "t1", "t1", "t2"]


SLOW_TASKS = """
    import asyncio
    import time


    @task
    def hang():
        time.sleep(600)


    @task
    async def hang_in_a_coroutine():
        try:
            await asyncio.sleep(600)
        finally:
            open("cancelled", "x").close()


    @task
    def touch():
        open("ran", "a").close()
"""


def test_tasks_that_exceed_their_time_limit_fail_and_do_not_stop_the_queue(shop, client):
    shop.add("tasks.py", SLOW_TASKS)
    shop.add("settings.py", 'TASKS["default"]["OPTIONS"] = {"TIMEOUT": 0.5}\n')
    for name in "hang", "hang_in_a_coroutine", "touch":
        enqueue(client, f"shop.tasks.{name}", [])
    shop.command("magnetar_worker", "tasks", "--concurrency", "1")
    shop.until(lambda: (shop.folder / "ran").exists() and (shop.folder / "cancelled").exists())
    with client.queue_consumer("tasks.default.tasks.dead", subscription="s", start="earliest") as dead:
        names = {json.loads(dead.receive(WAIT_S).payload)["task"] for _ in range(2)}
    assert names == {"shop.tasks.hang", "shop.tasks.hang_in_a_coroutine"}


GATED_TASK = """
    import os
    import time


    @task
    def gated(number):
        open(f"started{number}", "x").close()
        while not os.path.exists("gate"):
            time.sleep(0.02)
"""


def test_tasks_keep_the_concurrency_of_their_subscription_and_wait_during_a_pause(shop, client):
    def started():
        return len(list(shop.folder.glob("started*")))

    subscriptions, names = client.admin.subscriptions, ("tasks.default", "tasks")
    shop.add("tasks.py", GATED_TASK)
    enqueue(client, "shop.tasks.gated", *([number] for number in range(6)))
    subscriptions.create(*names, start="earliest")
    subscriptions.limit(*names, concurrency=2)
    shop.command("magnetar_worker", "tasks", "--concurrency", "4")
    shop.until(lambda: started() >= 2)
    subscriptions.pause(*names)
    (shop.folder / "gate").touch()
    shop.until(lambda: subscriptions.describe(*names).backlog_messages <= 4)
    time.sleep(0.5)
    assert started() == 2
    subscriptions.resume(*names)
    wait_until_empty(client, *names, timeout=WAIT_S)
    assert started() == 6


WITHOUT_OPTIONS = 'del DATABASES["default"]["OPTIONS"]\n'

READ_THEN_WRITE = """
    import time

    from django.db import transaction


    @task
    @transaction.atomic
    def bill(reference):
        if not Invoice.objects.filter(reference=reference).exists():
            time.sleep(0.02)
            Invoice.objects.create(reference=reference, cents=1)
"""


def test_tasks_on_sqlite_wait_for_each_other_even_if_requests_do_not(shop, client):
    shop.add("tasks.py", READ_THEN_WRITE)
    shop.add("settings.py", 'TASKS["default"]["OPTIONS"] = {}\nDATABASES["default"]["ATOMIC_REQUESTS"] = True\n')
    shop.add("settings.py", WITHOUT_OPTIONS)
    shop.manage("migrate")
    assert "magnetar.W001" in shop.log
    enqueue(client, "shop.tasks.bill", *([number] for number in range(16)))
    client.admin.subscriptions.create("tasks.default", "tasks", type="queue", start="earliest")
    shop.command("magnetar_worker", "tasks")
    wait_until_empty(client, "tasks.default", "tasks", timeout=WAIT_S)
    with closing(sqlite3.connect(shop.folder / "shop.db", timeout=WAIT_S)) as database:
        assert database.execute("SELECT count(*) FROM shop_invoice").fetchone() == (16,)


BESIDE_A_WRITER = """
import sqlite3, threading, unittest
from django.db import OperationalError, transaction
from shop.models import Invoice

relay = sqlite3.connect("shop.db", timeout=0, isolation_level=None, check_same_thread=False)
with transaction.atomic():  # A transaction that only reads does not take the write lock.
    Invoice.objects.count()
    relay.execute("BEGIN IMMEDIATE")
with unittest.TestCase().assertRaises(OperationalError), transaction.atomic():
    Invoice.objects.get_or_create(reference="r", cents=1)
threading.Timer(0.3, relay.rollback).start()
with transaction.atomic():
    Invoice.objects.get_or_create(reference="r", cents=1)
"""


def test_transactions_on_sqlite_take_the_lock_early_only_after_a_conflict(shop):
    shop.add("settings.py", WITHOUT_OPTIONS)
    shop.add("run.py", "from django.core.management import call_command\ncall_command('migrate')\n" + BESIDE_A_WRITER)
    shop.manage("shell", "-c", "import shop.run")
    assert "later ones take the lock when they begin" in shop.log
    shop.manage("check", "--fail-level", "WARNING", exit_code=1)
    assert "magnetar.W001" in shop.log


OVERLAPPING = """
from concurrent.futures import ThreadPoolExecutor
from django.db import transaction
from magnetar.integrations.django import Outbox
from shop.models import Order

def request(cents, meanwhile):
    with transaction.atomic():
        Outbox("prices").send(b"%d" % cents, key="a")
        meanwhile()
        Order.objects.filter(reference="a").update(cents=cents)

Order.objects.create(reference="a", customer="ann", cents=0)
request(2, lambda: ThreadPoolExecutor().submit(request, 1, lambda: None).result())
"""


def test_after_the_migration_the_last_message_is_that_of_the_last_commit(shop, client, postgres):
    shop.manage("migrate", "magnetar", "0001")
    shop.manage("magnetar_relay", exit_code=1)
    assert "manage.py migrate" in shop.log
    shop.manage("migrate")
    shop.manage("shell", "-c", OVERLAPPING)
    shop.manage("magnetar_relay", "--no-wait")
    assert [message.payload for message in stored(client, "prices")] == [b"1", b"2"]
    assert rows(postgres, "SELECT cents FROM shop_order") == [(2,)]


def test_the_relay_connects_with_timeouts_unless_the_project_has_its_own(shop, client, postgres):
    shop.add("settings.py", 'DATABASES["default"]["OPTIONS"] = {"connect_timeout": 77}\n')
    report = """
        from django.db.backends.signals import connection_created

        connection_created.connect(lambda connection, **_: print(connection.connection.info.dsn), weak=False)
    """
    shop.add("models.py", report)
    shop.manage("magnetar_relay", "--no-wait")
    assert {"connect_timeout=77", "tcp_user_timeout=30000", "keepalives_idle=10"} <= set(shop.log.split())


BEHIND_A_POOLER = """
    import os
    import socket

    from django.db.backends.signals import connection_created
    from django.dispatch import receiver


    @receiver(connection_created)
    def lose_the_server(connection, **_):
        if os.path.exists("outage"):
            with socket.socket(fileno=os.dup(connection.connection.fileno())) as duplicate:
                duplicate.shutdown(socket.SHUT_RDWR)


    atomic = client.queue_consumer("jobs", subscription="a", dead_letter=DeadLetter(1))
    worker(atomic)(transaction.atomic(store))
"""


@pytest.mark.parametrize("subscription", ["p", "a"], ids=["autocommit", "atomic"])
def test_an_outage_behind_a_pooler_uses_up_no_attempt(shop, client, postgres, subscription):
    """PgBouncer accepts a connection while PostgreSQL is down, and closes it at its first query."""
    shop.add("workers.py", FRAGILE_WORKERS + BEHIND_A_POOLER)
    (shop.folder / "outage").touch()
    shop.command("magnetar_worker", subscription)
    with client.producer("jobs") as jobs:
        jobs.send(b"1")
    shop.until(lambda: "postponed" in shop.log or "Traceback" in shop.log)
    (shop.folder / "outage").unlink()
    wait_until_empty(client, "jobs", subscription, timeout=WAIT_S)
    assert rows(postgres, "SELECT reference FROM shop_invoice") == [("p1",)]


def test_the_broken_connections_of_a_pool_fail_no_handler(shop, client, postgres):
    shop.add("workers.py", FRAGILE_WORKERS)
    shop.add("settings.py", 'DATABASES["default"] |= {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": {"min_size": 4}}}\n')
    others = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
    for subscription in "pc":
        workers = shop.command("magnetar_worker", subscription)
        with client.producer("jobs") as jobs:
            jobs.send(f"{subscription}1".encode())
            shop.until(lambda: rows(postgres, f"SELECT count(*) {others}")[0][0] >= 4)
            wait_until_empty(client, "jobs", subscription, timeout=WAIT_S)
            rows(postgres, f"SELECT pg_terminate_backend(pid, 10000) {others}")
            jobs.send(f"{subscription}2".encode())
            wait_until_empty(client, "jobs", subscription, timeout=WAIT_S)
        assert stored(client, f"jobs.{subscription}.dead") == []
        workers.terminate()
        assert workers.wait(WAIT_S) == 0, shop.log
    assert sorted(rows(postgres, "SELECT reference FROM shop_invoice")) == [("cc1",), ("cc2",), ("pp1",), ("pp2",)]


def test_a_task_that_an_old_worker_does_not_have_waits_for_a_new_worker_but_not_forever(shop, client):
    shop.add("workers.py", "from magnetar.integrations.django import tasks\ntasks.UNKNOWN_TASK_DELAY_S = 0.1\n")
    shop.add("settings.py", 'TASKS["default"]["OPTIONS"] = {}\n')
    old = shop.command("magnetar_worker", "tasks")
    with client.producer("tasks.default") as queue:
        for name in ("added", "removed"):
            queue.send(json.dumps({"id": name, "task": f"shop.tasks.{name}", "args": [], "kwargs": {}}).encode())
    shop.until(lambda: shop.log.count("waits for a newer worker") >= 4)
    old.terminate()
    assert old.wait(WAIT_S) == 0, shop.log
    shop.add("tasks.py", "@task\ndef added():\n    open('ran', 'x').close()\n")
    shop.add("workers.py", "tasks.DEPLOYMENT_MAX *= 0\n")
    shop.command("magnetar_worker", "tasks")
    wait_until_empty(client, "tasks.default", "tasks", timeout=WAIT_S)
    assert (shop.folder / "ran").exists()
    assert [json.loads(one.payload)["id"] for one in stored(client, "tasks.default.tasks.dead")] == ["removed"]


class Broker:
    """A standalone server that can be killed, and restarts at the same address."""

    def __init__(self, folder):
        self.address, self._folder = f"127.0.0.1:{free_port()}", folder
        self.start()

    def start(self):
        port = self.address.partition(":")[2]
        command = ("standalone", "--data-dir", self._folder, "--port", port, "--http-port", 0, "--output", "json")
        self._process = ForkedServer(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        assert self._process.stdout.readline()

    def close(self):
        with self._process:
            self._process.kill()


def post(port, reference, cents):
    """Repeats a request until it gets a definite response, as a customer would."""
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
            connection.request("POST", f"/orders/{reference}", f"customer=c{cents % 20}&cents={cents}", headers)
            if (code := connection.getresponse().status) != 500:
                return code
        time.sleep(0.1)
    raise TimeoutError(reference)


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("count", "rounds"), [(120, 1), pytest.param(2000, 3, marks=pytest.mark.long)])
def test_every_committed_order_is_billed_once_while_each_process_is_killed(shop, postgres, tmp_path, count, rounds):
    chance, port = random.Random(count), free_port()
    orders = {f"o{number}": chance.randrange(1, 100_000) + 100_000 * (number % 10 == 3) for number in range(count)}
    accepted = {reference: cents for reference, cents in orders.items() if cents <= 100_000}
    requests = [one for one in orders.items() for _ in range(chance.choice([1, 1, 1, 2]))]
    with ExitStack() as stack:
        broker = stack.enter_context(closing(Broker(tmp_path / "cluster")))
        client = stack.enter_context(connect(broker.address))
        for topic in ("orders", "tasks.default"):
            client.admin.topics.create(topic)
            client.admin.topics.policy(topic, retention="1d")  # The test reads the acknowledged messages at the end.
        shop.environment["MAGNETAR_SERVER"] = broker.address
        shop.start("gunicorn", "shop.wsgi", "--bind", f"127.0.0.1:{port}", "--workers", "2", "--threads", "2")
        running = {name: shop.command(name) for name in ("magnetar_relay", "magnetar_worker")}
        customers = stack.enter_context(ThreadPoolExecutor(4))
        victims = ["database", "broker", *running] * rounds
        share, responses = -(-len(requests) // (len(victims) + 1)), []

        def invoices():
            return rows(postgres, "SELECT count(*) FROM shop_invoice")[0][0]

        def order_more():
            """Returns when a new order has passed through all processes, so that the next kill meets busy ones."""
            before, some = invoices(), requests[len(responses) : len(responses) + share]
            responses.extend(customers.submit(post, port, *one) for one in some)
            shop.until(lambda: invoices() > before)

        for victim in victims:
            order_more()
            if victim == "database":
                postgres.stop()
                postgres.start()
            elif victim == "broker":
                broker.close()
                broker.start()
            else:
                assert running[victim].poll() is None, shop.log
                running[victim].kill()
                running[victim] = shop.command(victim)
        order_more()
        assert [one.result() for one in responses] == [200 if one in accepted else 402 for one, _ in requests]
        shop.until(lambda: rows(postgres, "SELECT count(*) FROM shop_invoice WHERE is_sent")[0][0] >= len(accepted))
        shop.until(lambda: not status(postgres.dsn).rows)
        wait_until_empty(client, "orders", "billing", timeout=WAIT_S)
        assert dict(rows(postgres, "SELECT reference, cents FROM shop_order")) == accepted
        assert sorted(rows(postgres, "SELECT reference, cents FROM shop_invoice")) == sorted(accepted.items())
        # The handler tolerates repeats, so only the topics can show that nothing was published twice.
        published = Counter(message.value["reference"] for message in stored(client, "orders", schema=Schema.any()))
        assert published == Counter(list(accepted))
        assert len(stored(client, "tasks.default")) == len(accepted)
        assert [process.poll() for process in running.values()] == [None, None]
