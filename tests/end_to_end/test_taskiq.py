"""The real `taskiq worker` with `MagnetarBroker`: it loses no task when it is stopped or killed."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, suppress
from datetime import timedelta
from pathlib import Path

import pytest
from taskiq import Context, SmartRetryMiddleware, TaskiqResult
from taskiq.exceptions import NoResultError, SendTaskError
from taskiq.kicker import AsyncKicker
from taskiq.receiver import Receiver

from magnetar.client import LATEST, Client, ProducerFenced, connect
from magnetar.client.testing import wait_until_empty
from magnetar.integrations import taskiq as integration
from magnetar.integrations.taskiq import MagnetarBroker
from magnetar.wire.names import DUE_PROPERTY
from testing.broker_world import PATIENCE_S
from testing.forked_standalone import standalone

TASKS = """
import asyncio, os, pathlib, time
from taskiq import SmartRetryMiddleware, TaskiqMiddleware
from magnetar.integrations.taskiq import MagnetarBroker

def note(file, text):
    with open(file, "a") as out:
        out.write(f"{text}\\n")

class FailsOnce(TaskiqMiddleware):
    def pre_execute(self, message):
        if message.labels.get("breaks") and not os.path.exists("broken"):
            note("broken", "")
            raise ConnectionError("the middleware failed")
        return message

broker = MagnetarBroker(os.environ["SERVER"], topic=os.environ["TOPIC"], ack_timeout=os.environ.get("ACK_TIMEOUT"))
broker.add_middlewares(FailsOnce(), SmartRetryMiddleware())

@broker.task(task_name="gated")
async def gated(number):
    note("started", number)
    while not os.path.exists("gate"):
        await asyncio.sleep(0.02)
    note("done", number)

@broker.task(task_name="timed")
def timed(failures):
    note("times", time.time())
    if len(pathlib.Path("times").read_text().split()) <= failures:
        raise ValueError
"""


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with standalone() as address:
        yield address


class App:
    """An application with its own topic. Its tasks record their progress in files."""

    def __init__(self, server: str, folder: Path, client: Client) -> None:
        self.folder, self.client, self.topic = folder, client, folder.name
        self.broker = MagnetarBroker(server, topic=self.topic)
        self.broker.register_task(lambda: None, "gated")
        self.workers: list[subprocess.Popen[bytes]] = []
        self._environment = {**os.environ, "SERVER": server, "TOPIC": self.topic}
        (folder / "tasks.py").write_text(TASKS)

    def start_worker(self, **variables: str) -> subprocess.Popen[bytes]:
        command = [Path(sys.executable).with_name("taskiq"), "worker", "tasks:broker", "--workers", "1"]
        command += ["--max-async-tasks", "5", "--shutdown-timeout", "60"]
        environment = self._environment | variables
        self.workers.append(subprocess.Popen(command, cwd=self.folder, env=environment, start_new_session=True))
        return self.workers[-1]

    async def send(self, task: str, argument: object, **labels: object) -> None:
        await AsyncKicker(task, self.broker, labels).kiq(argument)

    def noted(self, file: str) -> list[float]:
        path = self.folder / file
        return sorted(map(float, path.read_text().split())) if path.exists() else []

    async def drained(self) -> None:
        await wait_until_empty(self.client, self.topic, "workers", scheduled=True, timeout=3 * PATIENCE_S)


@pytest.fixture
async def app(server: str, tmp_path: Path) -> AsyncIterator[App]:
    async with connect(server) as client:
        app = App(server, tmp_path, client)
        await app.broker.startup()
        yield app
        for worker in app.workers:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()
        await app.broker.shutdown()


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(3 * PATIENCE_S):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_the_running_and_the_buffered_tasks_of_a_killed_worker_go_to_the_next_worker(app: App) -> None:
    for number in range(30):
        await app.send("gated", number)
    first = app.start_worker()
    await until(lambda: len(app.noted("started")) == 5)
    os.killpg(first.pid, signal.SIGKILL)
    await asyncio.to_thread(first.wait)
    app.start_worker()
    await until(lambda: len(app.noted("started")) == 10)
    (app.folder / "gate").touch()
    await app.drained()
    assert app.noted("done") == list(range(30))


async def test_a_stopping_worker_keeps_its_running_tasks_and_releases_the_others(app: App) -> None:
    for number in range(8):
        await app.send("gated", number)
    first = app.start_worker()
    await until(lambda: len(app.noted("started")) == 5)
    first.terminate()
    app.start_worker()
    await until(lambda: len(app.noted("started")) >= 8)
    (app.folder / "gate").touch()
    assert await asyncio.to_thread(first.wait, 3 * PATIENCE_S) == 0
    await app.drained()
    assert app.noted("started") == app.noted("done") == list(range(8))


async def test_a_task_whose_middleware_failed_is_delivered_again_after_the_ack_timeout(app: App) -> None:
    (app.folder / "gate").touch()
    app.start_worker(ACK_TIMEOUT="1s")
    await app.send("gated", 1, breaks=True)
    await app.drained()
    assert (app.folder / "broken").exists()
    assert set(app.noted("done")) == {1}


async def test_an_unknown_task_waits_for_newer_code_and_becomes_a_dead_letter_at_last(app: App, monkeypatch) -> None:
    monkeypatch.setattr(integration, "UNKNOWN_TASK_DELAY_S", 0.01)
    await app.send("refund", 1)
    await app.send("removed", 2)
    async with app.client.producer(app.topic) as producer:
        await producer.send(b"in another format")
    await app.send("gated", 3)
    async with aclosing(app.broker.listen()) as tasks, asyncio.timeout(3 * PATIENCE_S):
        for name in "gated", "refund":
            task = await anext(tasks)
            assert app.broker.formatter.loads(task.data).task_name == name
            await task.ack()
            app.broker.register_task(lambda: None, "refund")
        monkeypatch.setattr(integration, "DEPLOYMENT_MAX", timedelta(0))
        await app.send("gated", 4, deliver_after=1)
        await (await anext(tasks)).ack()
    await app.drained()
    async with app.client.reader(f"{app.topic}.workers.dead", stop=LATEST) as letters:
        reasons = sorted([one.properties["dead-letter.reason"].partition(" (")[0] async for one in letters])
    assert reasons == ["this worker cannot parse it", "this worker does not know it"]


async def test_a_task_and_its_retry_wait_for_their_delay(app: App) -> None:
    app.start_worker()
    await app.send("timed", 0)
    await app.drained()  # The worker is now ready, so only the delay can hold up the next task.
    (app.folder / "times").unlink()
    sent = time.time()
    await app.send("timed", 1, delay=0.5, retry_on_error=True, max_retries=3)
    await app.drained()
    first, second = app.noted("times")
    assert min(first - sent, second - first) >= 0.499


async def test_mistakes_are_named(app: App, server: str) -> None:
    with pytest.raises(SendTaskError) as raised:
        await app.send("gated", 1, delay="soon")
    assert "number of seconds" in str(raised.value.__cause__)
    with pytest.raises(SendTaskError) as raised:
        await AsyncKicker("gated", MagnetarBroker(server), {}).kiq(1)
    assert "broker.startup()" in str(raised.value.__cause__)


@pytest.mark.parametrize(
    ("of_task", "of_call", "delays"),
    [
        ({"retry_on_error": True, "delay": 600}, {}, [600]),
        ({"retry_on_error": True, "delay": 600}, {"deliver_after": 900}, [900, 600]),
        ({"retry_on_error": True}, {"deliver_after": 900}, [900, 300]),
        ({"retry_on_error": True}, {"delay": 900}, [900, 900]),
        ({"delay": 600}, {}, [600]),
    ],
)
async def test_a_postponement_and_the_pause_before_a_retry_are_separate(app: App, of_task, of_call, delays) -> None:
    app.broker.add_middlewares(retrying := SmartRetryMiddleware(default_delay=300))
    kicker = app.broker.register_task(lambda: None, "mail", **of_task).kicker().with_labels(**of_call)
    sent = time.time()
    await kicker.kiq()
    failed = TaskiqResult(is_err=True, return_value=None, execution_time=0)
    await retrying.on_error(kicker._prepare_message(), failed, ValueError())
    async with app.client.reader(f"{app.topic}.later", stop=LATEST) as reader:
        assert [round(int(one.properties[DUE_PROPERTY]) / 1e6 - sent, -2) async for one in reader] == delays


async def test_a_requeued_task_is_not_postponed_again(app: App) -> None:
    message = AsyncKicker("mail", app.broker, {"deliver_after": 900})._prepare_message()
    with pytest.raises(NoResultError):
        await Context(message, app.broker).requeue()
    async with app.client.reader(app.topic, stop=LATEST) as reader:
        assert len([one async for one in reader]) == 1


async def test_a_task_does_not_time_out_in_the_prefetch_buffer_of_taskiq(
    app: App, server: str, caplog: pytest.LogCaptureFixture
) -> None:
    broker, finished = MagnetarBroker(server, topic=app.topic, ack_timeout=0.2), asyncio.Event()

    @broker.task(task_name="blocked")
    async def blocked(number: int) -> None:
        await finished.wait()

    for number in range(5):
        await app.send("blocked", number)
    worker = asyncio.create_task(Receiver(broker, max_async_tasks=1, max_prefetch=50).listen(finished))
    try:
        await until(lambda: "not acknowledged in time" in caplog.text)
        await asyncio.sleep(0.5)
        assert caplog.text.count("not acknowledged in time") == 1
    finally:
        finished.set()
        await worker
        await broker.shutdown()


async def test_a_task_that_fails_to_requeue_itself_is_delivered_again(app: App) -> None:
    await app.send("gated", 1)
    async with aclosing(app.broker.listen()) as tasks, asyncio.timeout(3 * PATIENCE_S):
        task = await anext(tasks)
        async with app.client.producer(app.topic, access="exclusive"):
            with pytest.raises(ProducerFenced):
                await Context(app.broker.formatter.loads(task.data), app.broker).requeue()
        await task.ack()
        assert (await app.client.admin.subscriptions.describe(app.topic, "workers")).backlog_messages == 1
        await (await anext(tasks)).ack()
    await app.drained()


@pytest.mark.parametrize("case", ["slow", "redelivered", "cancelled", "shutdown", "gap"])
async def test_only_quick_first_deliveries_wait_for_other_acknowledgements(app: App, monkeypatch, case: str) -> None:
    async def backlog() -> int:
        return (await app.client.admin.subscriptions.describe(app.topic, "workers")).backlog_messages

    monkeypatch.setattr(integration, "RUN_S", 0 if case == "slow" else 3600)
    monkeypatch.setattr(integration, "ACK_GAP_S", 0.001 if case == "gap" else 3600)
    for number in range(3):
        await app.send("gated", number)
    if case == "redelivered":
        async with app.client.queue_consumer(app.topic, subscription="workers") as queue:
            for _ in range(3):
                await queue.receive()
    async with aclosing(app.broker.listen()) as tasks, asyncio.timeout(3 * PATIENCE_S):
        received = [await anext(tasks) for _ in range(3)]
        first, *others = (asyncio.create_task(task.ack()) for task in received)
        await first
        if case in ("cancelled", "shutdown"):
            assert await backlog() == 2
            assert not any(one.done() for one in others)
        if case == "cancelled":
            for one in others:
                one.cancel()
            await app.drained()
            return
        if case == "shutdown":
            await app.broker.shutdown()
        await asyncio.gather(*others)
        assert await backlog() == 0


async def test_a_worker_keeps_the_concurrency_and_starts_no_task_during_a_pause(app: App) -> None:
    subscriptions = app.client.admin.subscriptions
    for number in range(8):
        await app.send("gated", number)
    await subscriptions.limit(app.topic, "workers", concurrency=2)
    app.start_worker()
    await until(lambda: len(app.noted("started")) == 2)
    await subscriptions.pause(app.topic, "workers")
    (app.folder / "gate").touch()
    await until(lambda: len(app.noted("done")) == 2)
    await asyncio.sleep(0.5)
    assert len(app.noted("started")) == 2
    await subscriptions.resume(app.topic, "workers")
    await app.drained()
    assert app.noted("started") == list(range(8))


async def test_a_busy_worker_starts_no_buffered_task_during_a_pause(app: App) -> None:
    for number in range(30):
        await app.send("gated", number)
    app.start_worker()
    await until(lambda: len(app.noted("started")) == 5)
    await app.client.admin.subscriptions.pause(app.topic, "workers")
    await asyncio.sleep(1)
    (app.folder / "gate").touch()
    await until(lambda: len(app.noted("done")) >= 5)
    await asyncio.sleep(0.5)
    assert len(app.noted("started")) == 5
    await app.client.admin.subscriptions.resume(app.topic, "workers")
    await app.drained()
    assert app.noted("started") == list(range(30))
