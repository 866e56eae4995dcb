"""Topics with the default retention get more messages than the disks of the small cluster hold, while servers crash.

The default has to yield the finished messages of the topic `busy`, so that no bookie becomes read-only. The other two
topics have the oldest messages, which would go first. But they are unfinished, and must all arrive at the end.
"""

import asyncio
from contextlib import suppress
from itertools import cycle

from cluster.harness import LEASE_S
from soak.accounting import Account
from soak.deployment import TIMEOUT_S
from soak.native import consume, send, settle
from soak.small_cluster import CAPACITY_BYTES, SmallCluster
from soak.trial import TICK_S, Trial

from magnetar.client import Client, connect

BUSY_BYTES, BUSY_PER_TICK = 64 << 10, 20
HEAD_START_BYTES = int(0.45 * CAPACITY_BYTES)
"""This much is sent before the run. With the bookies' logs and reserves, it takes the disks to half."""
HELD_BYTES, HELD_FIRST = 16 << 10, 1000
"""The first messages of the other topics fill several segments, because only whole ones can go."""
HELD_PER_SEND = 50
"""The messages of one large send could all be stored before the next segment is ready."""
HELD_EVERY_S = 60.0
"""An idle shard would be asked to yield only once an hour."""
CRASH_EVERY_S = 100.0

YIELDED = "the default retention yielded messages that are newer than unfinished ones"
OUTGROWN = "more was published than the small disks hold"
SITUATIONS = (YIELDED, OUTGROWN)


class Yielding:
    def __init__(self, trial: Trial, cluster: SmallCluster) -> None:
        self._trial, self._cluster = trial, cluster
        self._busy = trial.account("busy", "prompt", "late", size_bytes=BUSY_BYTES)
        # These are not among the trial's accounts, whose messages must arrive within minutes.
        self._abandoned = Account("abandoned", ("prompt", "absent"), trial.report, size_bytes=HELD_BYTES)
        self._unsubscribed = Account("unsubscribed", ("first",), trial.report, size_bytes=HELD_BYTES)
        self._held = self._abandoned, self._unsubscribed
        self._victims = cycle(name for bookie in cluster.bookies for name in ("broker0", bookie))
        self._yielded_to = 0

    async def start(self) -> None:
        trial, context = self._trial, self._cluster.context
        async with self._connect() as client:
            for account in (self._busy, *self._held):
                await client.admin.topics.create(account.name, shards=1)
            for account in (self._busy, self._abandoned):
                for subscription in account.subscriptions:
                    await client.admin.subscriptions.create(account.name, subscription)
        await self._publish_held(HELD_FIRST // HELD_PER_SEND, HELD_PER_SEND)
        consume(trial, self._busy, "prompt", context=context)
        consume(trial, self._busy, "late", context=context, away_s=60)
        consume(trial, self._abandoned, "prompt", context=context)
        async with self._connect() as client, client.producer(self._busy.name) as producer:
            while self._busy.sent * BUSY_BYTES < HEAD_START_BYTES:
                await send(self._busy, producer, BUSY_PER_TICK)
        trial.sender("producer of busy", self._publish_busy)
        trial.sender("producer of unfinished messages", self._publish_held, HELD_EVERY_S)
        trial.sender("check of the small disks", self._check_disks)
        trial.sender("crashes in the small cluster", self._crash, 0)

    async def verify(self) -> None:
        """Reads the unfinished messages with the default start. Call it after the trial's receivers have ended."""
        async with self._connect() as client:
            used = [1 - one.disk_free_bytes / one.disk_total_bytes for one in await client.admin.bookies.list()]
            self._trial.say(
                f"busy has yielded {self._yielded_to:,} of {self._busy.confirmed:,} messages; "
                f"the small disks are {', '.join(f'{share:.0%}' for share in used)} full"
            )
            for account in self._held:
                for subscription in account.subscriptions:
                    await _read_rest(client, account, subscription)
                account.expect(account.sent)

    def _connect(self) -> Client:
        return connect(context=self._cluster.context, timeout=TIMEOUT_S)

    async def _publish_busy(self) -> None:
        async with self._connect() as client, client.producer(self._busy.name) as producer:
            async for _ in self._trial.ticks():
                await send(self._busy, producer, BUSY_PER_TICK)
        self._trial.situations[OUTGROWN] = int(self._busy.confirmed * BUSY_BYTES > CAPACITY_BYTES)

    async def _publish_held(self, sends: int = 1, count: int = 1) -> None:
        async with self._connect() as client:
            for account in self._held:
                async with client.producer(account.name) as producer:
                    for _ in range(sends):
                        await send(account, producer, count)

    async def _check_disks(self) -> None:
        async with self._connect() as client:
            async for _ in self._trial.ticks(stays=True):
                if full := [one.id for one in await client.admin.bookies.list() if one.state == "READ_ONLY"]:
                    self._trial.report("a small disk is full", f"read-only: {', '.join(full)}")
                # The default keeps messages for days, so only yielding can have deleted any.
                [shard] = (await client.admin.topics.describe(self._busy.name)).shards
                self._trial.situations[YIELDED] += shard.start_offset > self._yielded_to
                self._yielded_to = max(self._yielded_to, shard.start_offset)

    async def _crash(self) -> None:
        trial, cluster = self._trial, self._cluster
        await trial.pause(CRASH_EVERY_S)
        trial.report_exits(cluster)
        if not trial.ending.is_set():
            trial.say(f"fault in the small cluster: kill {(name := next(self._victims))}")
            cluster.processes[name].kill()
            await trial.pause(2 * LEASE_S)
        await asyncio.to_thread(cluster.heal)


async def _read_rest(client: Client, account: Account, subscription: str) -> None:
    with suppress(TimeoutError):  # The account reports what is missing.
        async with (
            asyncio.timeout(TIMEOUT_S),
            client.stream_consumer(account.name, subscription=subscription) as consumer,
        ):
            while account.sent - 1 in account.missing(account.sent).get(subscription, ()):
                await settle(account, subscription, consumer, await consumer.receive_batch(timeout=TICK_S))
