"""An operator restores the shared topic twice.

1. Under faults, the topic is copied to another name. The copy must have each message that was confirmed since its time.
2. At the end, the topic is deleted with the unfinished work of all features, and undeleted while its brokers are
   killed. All applications then continue, and the rules of `history.py` hold as if nothing had happened.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial

from simulation.features.shared import TOPIC, TopicFeature
from simulation.history import NUMBER
from simulation.world import Shape

from magnetar.client import LATEST, AlreadyExists, Client, ClusterUnavailable, OperationRefused, TopicNotFound

COPY = f"{TOPIC}-copy"
BOOKIES_DOWN, NEW_SHARDS = "because bookies are down", "its source has new shards"
SETTLED_S = 1.5
"""A restore can lack the changes of the last second before its time."""


class Undo(TopicFeature):
    name = "undo"
    share = 0.3

    def shape(self, shape: Shape) -> Shape:
        return replace(shape, has_copies=True, keeps_deleted=True, gc_interval_s=min(shape.gc_interval_s, 2.0))

    def attach(self) -> None:
        self.run.site.spare("full disk")  # A full bookie gives up the deleted ledgers that it keeps.

    async def prepare(self) -> None:
        await self.run.site.call(lambda client: client.admin.cluster.undo_window(period="1d"))
        at, first = await self._moment(), len(self.history.sent)
        self._copying = asyncio.create_task(self._copy(at, first))

    async def _moment(self) -> datetime:
        async def obstacle(client: Client) -> str:
            return "" if await client.admin.topics.undo_time() else "no bookie keeps deleted data"

        await self.run.site.until(partial(self.run.site.call, obstacle))
        await asyncio.sleep(SETTLED_S)
        return await self.run.site.call(lambda client: client.admin.topics.undo_time())

    async def _copy(self, at: datetime, first: int) -> None:
        await asyncio.sleep(self.run.faults_s * self.rng.random())
        self._expected = [one for one in self.history.sent[first:] if one.is_owed and one.latest_s <= self.run.now()]
        await self._restore(at, COPY)

    async def _restore(self, at: datetime, name: str) -> None:
        async def attempt(client: Client) -> str:
            try:
                await client.admin.topics.restore(TOPIC, at, as_topic=name)
            except (AlreadyExists, ClusterUnavailable) as error:  # The response to a finished restore can get lost.
                return "" if name in await client.admin.topics.list() else str(error)
            except OperationRefused as error:
                # Only the copy meets faults of bookies and cuts of its source. A refusal that lasts fails the run.
                if name != COPY or not any(cause in str(error) for cause in (BOOKIES_DOWN, NEW_SHARDS)):
                    raise
                if NEW_SHARDS in str(error):
                    with suppress(ClusterUnavailable, OperationRefused, TopicNotFound):
                        await client.admin.topics.cancel_restore(name)
                return str(error)
            return ""

        await self.run.site.until(partial(self.run.site.call, attempt))

    async def stop(self) -> None:
        await self.run.finish(self._copying, "the restores")

    async def verify(self) -> None:
        async def read(client: Client) -> list[int]:
            async with client.reader(COPY, stop=LATEST) as reader:
                found = [int(message.properties[NUMBER]) async for message in reader]
            await client.admin.topics.delete(COPY)
            return found

        numbers = await self.run.site.call(read)
        # The copy of a topic in use can repeat a scheduled message that becomes due meanwhile (see `survey.py`).
        direct = [number for number in numbers if not self.history.sent[number].is_scheduled]
        if len(direct) != len(set(direct)):
            self.fail(f"duplicate: the restored copy has {sorted(numbers)}")
        for sent in (self.history.sent[number] for number in numbers):
            if sent.is_void and not sent.is_scheduled:
                self.fail(f"{sent.outcome.value}: the restored copy has {sent}")
        for sent in self._expected:
            if sent.number not in numbers:
                self.fail(f"lost: the restored copy lacks {sent}")

    async def drill(self) -> None:
        site = self.run.site
        await self.shared.exercise_all(site)
        at = await self._moment()
        await site.call(lambda client: client.admin.topics.delete(TOPIC))
        await asyncio.sleep(self.rng.choice([0.0, 5.0]))
        restoring = asyncio.create_task(self._restore(at, TOPIC))
        if self.rng.random() < 0.5:
            await asyncio.sleep(0.3 * self.rng.random())
            await site.restart_brokers()
        await restoring
        self.history.forget_ids()
        for feature in self.shared.features:
            feature.on_undeleted()
        await site.call(self.shared.set_policy)
        await self.shared.exercise_all(site)
        await self.shared.settle()
