"""A fair queue, in which one large tenant always has a backlog, and several small ones send a job now and then.

Each tenant's account checks that all its jobs are done, and `turns.py` that no small tenant starves.
"""

import asyncio
import json

from soak.accounting import Account
from soak.deployment import TIMEOUT_S
from soak.native import send, settle
from soak.trial import TICK_S, Trial
from soak.turns import AHEAD_MAX, Turns

from magnetar.client import connect

TOPIC, SUBSCRIPTION = "fair", "workers"
"""The topic keeps one shard. With more, a fault could stop a small tenant's shard while the large one's continues."""
LARGE, SMALL = "large", ("small0", "small1", "small2", "small3")
WORKERS, PER_KEY = 4, 3
"""The workers come and go, so sometimes the limit per key frees one for a small tenant, and sometimes the rotation."""
JOB_S = 0.5
BACKLOG_MIN = 3 * AHEAD_MAX

BEHIND_BACKLOG = "a small tenant sent a job behind the backlog of the large one"
SITUATIONS = (BEHIND_BACKLOG,)


async def fair(trial: Trial) -> None:
    accounts = {
        name: trial.account(f"{TOPIC} {name}", SUBSCRIPTION, is_ordered=False, key=name) for name in (LARGE, *SMALL)
    }
    large, turns = accounts[LARGE], Turns(trial.report)

    async def publish() -> None:
        async with connect(timeout=TIMEOUT_S) as client, client.producer(TOPIC) as producer:
            async for _ in trial.ticks():
                if _backlog(large) < BACKLOG_MIN:
                    await send(large, producer, BACKLOG_MIN)
                for name in (name for name in SMALL if not _backlog(accounts[name])):
                    turns.sending(job := (name, accounts[name].sent))
                    await send(accounts[name], producer, 1)
                    turns.confirmed(job)
                    trial.situations[BEHIND_BACKLOG] += _backlog(large) > 2 * AHEAD_MAX
        if trial.ending.is_set():
            trial.say(f"at most {turns.most_ahead} jobs of the large tenant started while a small tenant's job waited")

    async def work() -> None:
        async with (
            connect(timeout=TIMEOUT_S) as client,
            client.queue_consumer(TOPIC, subscription=SUBSCRIPTION) as queue,
        ):
            for _ in trial.visit():
                for message in await queue.receive_batch(1, timeout=TICK_S):
                    if message.key == LARGE:
                        turns.large_started()
                    else:
                        turns.small_started((message.key, json.loads(message.payload)["n"]))
                    await asyncio.sleep(JOB_S)
                    await settle(accounts[message.key], SUBSCRIPTION, queue, [message])

    await trial.admin.topics.create(TOPIC, shards=1)
    await trial.admin.subscriptions.create(TOPIC, SUBSCRIPTION)
    await trial.admin.subscriptions.limit(TOPIC, SUBSCRIPTION, fair=True, per_key=PER_KEY)
    for _ in range(WORKERS):
        trial.receiver("worker of the fair queue", work)
    trial.sender("tenants of the fair queue", publish)


def _backlog(account: Account) -> int:
    return len(account.missing(account.sent).get(SUBSCRIPTION, ()))
