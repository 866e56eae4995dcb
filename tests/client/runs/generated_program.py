"""A consumer whose form and misfortunes follow from a plan. It logs its work for `test_generated_programs.py`."""

import asyncio
import json
import logging
import os
import random
import signal
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from itertools import count
from types import SimpleNamespace

from magnetar import client as aio
from magnetar.client import Backoff, ClientClosed, ConsumerStopped, sync
from testing.interrupts import interrupted_at

plan = SimpleNamespace(**json.loads(sys.argv[1]))
rng, started = random.Random(plan.seed), count(1)
log_file = os.open(plan.log, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
subscription = {"subscription": "s", "start": "earliest"}
queue_options = {**subscription, **plan.options, "redelivery": Backoff(0.001, 0.001)}


class Failure(Exception):
    pass


def log(event, message=None):
    os.write(log_file, b"%s %s\n" % (event.encode(), message.payload if message else b"0"))


def begin(message):
    """Returns how long the job pauses."""
    log("begin", message)
    if next(started) == plan.kill_at:
        os.kill(os.getpid(), signal.SIGKILL)
    return rng.choices([0, 0.001, 0.02], [400, 10, 1])[0]


def end(message, nack, ack=lambda message: None):
    outcome = rng.choices(["return", "raise", "nack", "ack", "future"], [300, 2, 2, 10, 2])[0]
    log("fail" if outcome in ("raise", "nack") else "done", message)
    if outcome == "raise":
        raise Failure
    if outcome == "future":
        threading.Timer(0.001, (future := Future()).set_result, [None]).start()
        return future
    if outcome != "return":
        (nack if outcome == "nack" else ack)(message)
    return outcome


def handle(message, *calls):
    if pause := begin(message):
        time.sleep(pause)
    return end(message, *calls)


def async_handler(queue):
    async def handle(message):
        if pause := begin(message):
            await asyncio.sleep(pause)
        return end(message, queue.nack, queue.ack)

    return handle


def received(consumer):
    """Yields messages that it gets in various ways, and that Ctrl-C sometimes interrupts."""
    with suppress(ConsumerStopped, StopIteration):
        while True:
            way = rng.choices(["receive", "next", "list", "interrupted"], [50, 50, 1, 5])[0]
            if way == "interrupted":
                message = None
                with interrupted_at(rng.choice([rng.randrange(8), rng.randrange(40)])):
                    message = consumer.receive()
                yield from [message] if message else []
            elif way == "list":
                yield from consumer.receive_batch(1)
            else:
                yield consumer.receive() if way == "receive" else next(consumer)


def fork(consumer):
    if (child := os.fork()) == 0:
        with suppress(ClientClosed):
            log("begin", consumer.receive())
        os._exit(0)
    os.waitpid(child, 0)


def loop(consumer, *, is_main):
    for number, message in enumerate(received(consumer)):
        if plan.form == "stream":
            time.sleep(begin(message))
            log("done", message)
            consumer.ack(rng.choice([message, message.id]))
        else:
            with suppress(Failure), message:
                handle(message, consumer.nack, consumer.ack)
        if is_main and number == plan.fork_at:
            fork(consumer)
        if plan.threads == 1 and number == plan.seek_at:
            consumer.seek("earliest")
            log("seek")


def stop_at_end_of_input(stop):
    threading.Thread(target=lambda: (os.read(0, 1), stop()), daemon=True).start()


def blocking(client):
    if plan.form == "stream":
        consumer = client.stream_consumer(plan.topic, **subscription)
    else:
        consumer = client.queue_consumer(plan.topic, **queue_options)
    with consumer:
        stop_at_end_of_input(consumer.stop)
        if plan.form == "plain worker":
            consumer.run(lambda message: handle(message, consumer.nack, consumer.ack), concurrency=plan.threads)
        elif plan.form == "async worker":
            consumer.run(async_handler(consumer), concurrency=plan.threads)
        else:
            others = [threading.Thread(target=lambda: loop(consumer, is_main=False)) for _ in range(plan.threads - 1)]
            for thread in others:
                thread.start()
            loop(consumer, is_main=True)
            for thread in others:
                thread.join()


async def with_asyncio():
    call = asyncio.get_running_loop().call_soon_threadsafe
    async with aio.connect(plan.server) as client, client.queue_consumer(plan.topic, **queue_options) as queue:
        stop_at_end_of_input(lambda: call(queue.stop))
        if "plain" in plan.form:
            await queue.run(
                lambda message: handle(message, lambda _: call(queue.nack, message)), concurrency=plan.threads
            )
        else:
            await queue.run(async_handler(queue), concurrency=plan.threads)


logging.getLogger("magnetar.client").addFilter(lambda record: not record.exc_info or record.exc_info[0] is not Failure)
sys.setswitchinterval(plan.switch_interval)
if "asyncio" in plan.form:
    asyncio.run(with_asyncio())
else:
    with sync.connect(plan.server) as client:
        blocking(client)
