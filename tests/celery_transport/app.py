"""The application of the workers that `world.py` starts. Its tasks append what they do to a file."""

import json
import os
import signal
import sys
import time

from celery import Celery
from celery.signals import worker_ready
from celery_transport.world import configure, until

app = Celery("shop")
configure(app, json.loads(os.environ["CELERY_TEST_SETTINGS"]))


def record(event, name):
    line = json.dumps([event, name, os.environ["CELERY_TEST_WORKER"], time.time()])
    with open(os.environ["CELERY_TEST_RECORDS"], "a") as file:
        file.write(line + "\n")


@worker_ready.connect
def ready(**_):
    assert "grpc" not in sys.modules
    record("ready", os.environ["CELERY_TEST_WORKER"])


@app.task(name="work")
def work(name, seconds=0.0, is_busy=False):
    record("start", name)
    until_s = time.monotonic() + seconds
    while (left_s := until_s - time.monotonic()) > 0:
        if not is_busy:
            time.sleep(left_s)
    record("done", name)
    return name


@app.task(name="gate")
def gate(name):
    """Runs until the file `open` exists."""
    record("start", name)
    until(lambda: os.path.exists("open"))


@app.task(name="parent")
def parent(name):
    work.delay(name)


@app.task(name="flaky", bind=True)
def flaky(self, name):
    if not self.request.retries:
        raise self.retry(countdown=0.1)
    work(name)


@app.task(name="crash")
def crash(name, whole_worker=False):
    """Kills its process until the file `fixed` exists."""
    record("start", name)
    if not os.path.exists("fixed"):
        os.kill(0 if whole_worker else os.getpid(), signal.SIGKILL)  # Each worker has its own process group.
    record("done", name)


@app.task(name="join")
def join(names):
    work("+".join(names))
