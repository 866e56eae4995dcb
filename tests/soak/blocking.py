"""An application that uses the blocking client, one message at a time as the README does."""

import asyncio
import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from threading import Event

from soak.accounting import Account, key_of
from soak.deployment import TIMEOUT_S
from soak.native import reshard
from soak.trial import TICK_S, Trial, payload

from magnetar.client.sync import EARLIEST, Client, connect

MESSAGES_PER_ROUND = 200
"""They share batches, of which each of the two queue consumers gets a part."""
KEY_ORDERED = partial(Client.queue_consumer, key_ordered=True)


async def blocking(trial: Trial) -> None:
    """Only the event loop changes the account, so the threads pass their messages to it before they acknowledge."""
    account, loop = trial.account("blocking", "stream", "keyed"), asyncio.get_running_loop()
    consumers = (("stream", Client.stream_consumer), ("keyed", KEY_ORDERED), ("keyed", KEY_ORDERED))
    threads = ThreadPoolExecutor(len(consumers) + 1)  # The visits would occupy half of the loop's own threads.

    async def publish() -> None:
        numbers = account.send(MESSAGES_PER_ROUND)
        await loop.run_in_executor(threads, _send, account, numbers)
        account.confirm(numbers)

    def receive(name: str, kind: Callable, cancelled: Event) -> None:
        with connect(timeout=TIMEOUT_S) as client, kind(client, account.name, subscription=name) as consumer:
            for _ in trial.visit():
                if cancelled.is_set():
                    return
                with suppress(TimeoutError):
                    message = consumer.receive(TICK_S)
                    row = json.loads(message.payload)
                    loop.call_soon_threadsafe(account.receive, name, row, message.key, str(message.id))
                    consumer.ack(message)

    async def visit(name: str, kind: Callable) -> None:
        cancelled = Event()
        running = loop.run_in_executor(threads, receive, name, kind, cancelled)
        try:
            await asyncio.shield(running)
        finally:
            cancelled.set()
            await running

    await trial.admin.topics.create(account.name)
    for name in dict(consumers):
        await trial.admin.subscriptions.create(account.name, name, start=EARLIEST)
    for name, kind in consumers:
        trial.receiver(f"blocking consumer of {name}", partial(visit, name, kind))
    trial.sender("blocking producer", publish, 3 * TICK_S)
    reshard(trial, account.name, 150)


def _send(account: Account, numbers: range) -> None:
    with connect(timeout=TIMEOUT_S) as client, client.producer(account.name) as producer:
        receipts = [producer.send_nowait(payload(account, number), key=key_of(number)) for number in numbers[:-1]]
        producer.send(payload(account, numbers[-1]), key=key_of(numbers[-1]))
        for receipt in receipts:
            receipt.result()
