"""Real Celery workers in processes of their own, and an app that sends them tasks."""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from celery import Celery
from kombu import Exchange, Queue
from kombu.common import Broadcast

import magnetar.integrations.celery  # noqa: F401

PATIENCE_S = 90.0
TESTS = Path(__file__).parents[1]


class Record(NamedTuple):
    event: str
    name: str
    worker: str
    time_s: float


def configure(app, settings):
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
    app.conf.update(settings)
    if settings.get("has_routes"):
        news = Queue("news@eu", Exchange("media", type="topic"), routing_key="news.#")
        app.conf.task_queues = [Queue("celery"), news, Broadcast("everyone")]


def until(condition, timeout_s=PATIENCE_S):
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, "the condition did not come true in time"
        time.sleep(0.05)
    return result


class World:
    def __init__(self, folder, url, options=None, **settings):
        self.folder = folder
        self.settings = {"broker_url": url, "broker_transport_options": options or {}, **settings}
        self.app = Celery("shop", set_as_current=False, fixups=[])
        configure(self.app, self.settings)
        self.workers = {}
        self.python = sys.executable
        self._records = []
        (folder / "records").touch()
        self._file = (folder / "records").open()
        self._partial = ""

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        for name in self.workers:
            self.kill(name)
            if kind is not None:
                print(f"--- {name}\n{self.log(name)[-3000:]}")
        self._file.close()
        self.app.pool.force_close_all()
        self.app.close()

    def send(self, task, *arguments, **options):
        return self.app.send_task(task, arguments, **options)

    def launch(self, name, *arguments):
        """Runs a subcommand of `celery`."""
        return self.spawn(name, self.python, "-m", "celery", "-A", "celery_transport.app", *arguments)

    def spawn(self, name, *command, **own_variables):
        variables = {
            "PYTHONPATH": os.pathsep.join(filter(None, [str(TESTS), os.environ.get("PYTHONPATH")])),
            "CELERY_TEST_SETTINGS": json.dumps(self.settings),
            "CELERY_TEST_RECORDS": str(self.folder / "records"),
            "CELERY_TEST_WORKER": name,
            "C_FORCE_ROOT": "1",
            **own_variables,
        }
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(("CELERY_", "DJANGO_"))}
        with (self.folder / f"{name}.log").open("w") as log:
            self.workers[name] = subprocess.Popen(
                list(map(str, command)),
                env=inherited | variables, cwd=self.folder, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip
        return self.workers[name]

    def start(self, name, pool="solo", *options):
        """Starts a worker, and waits until it consumes."""
        process = self.launch(name, "worker", "-n", f"{name}@test", "-P", pool, *options)
        until(lambda: name in self.counts("ready") or process.poll() is not None)
        assert name in self.counts("ready"), self.log(name)

    def stop(self, name):
        self.workers[name].terminate()
        assert self.workers[name].wait(PATIENCE_S) == 0, self.log(name)

    def kill(self, name):
        if (process := self.workers[name]).returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def records(self, event):
        *lines, self._partial = (self._partial + self._file.read()).split("\n")
        self._records += [Record(*json.loads(line)) for line in lines]
        return [one for one in self._records if one.event == event]

    def counts(self, event):
        return Counter(one.name for one in self.records(event))

    def until_done(self, *names, timeout_s=PATIENCE_S):
        until(lambda: self.counts("done").keys() >= set(names), timeout_s)

    def backlog(self, queue="celery"):
        with self.app.connection_for_write() as connection:
            return connection.default_channel.queue_declare(queue, passive=True).message_count
