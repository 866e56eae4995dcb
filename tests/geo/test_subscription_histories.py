"""Generated histories of two real clusters, compared with the set of messages that consumers have acknowledged."""

import os
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import grpc.aio
import pytest

from magnetar.client import InvalidArgument, MagnetarError
from magnetar.metadata.model.geo_records import GeoMode
from magnetar.metadata.model.records import ShardState
from magnetar.node.rpc import unavailable
from testing.broker_world import eventually
from testing.geo_admin import call, enable, paired, until
from testing.geo_links import numbers, publish
from testing.geo_subscriptions import BILLING, backlog, fail_over, number_of, select, subscribe
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site, two_regions

SEEDS = range(3 * int(os.environ.get("EXAMPLES_FACTOR", "1")))
KEYS = 8

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_reports")]


class History:
    """Takes random steps, and checks after each of them that a failover would skip no message."""

    def __init__(self, regions: Regions, seed: int) -> None:
        self.regions, self.rng, self.faults = regions, random.Random(seed), random.Random(seed)
        self.primary, self.published, self.acknowledged = regions.east, 0, set[int]()
        self.kind = ("queue", "ordered", "stream")[seed % 3]
        self.seen: dict[str, set[int]] = {"east": set(), "west": set()}
        self.loss = 0.0
        for site in (regions.east, regions.west):
            site.link.intercept = self._unreliable

    async def _unreliable(self, _method: str, _request: bytes, make: Callable[[], Awaitable[bytes]]) -> bytes:
        if self.faults.random() < self.loss:
            raise unavailable("the request was lost")
        response = await make()
        if self.faults.random() < self.loss:
            raise unavailable("the response was lost")
        return response

    async def step(self) -> None:
        steps = [self.publish] * 4 + [self.consume] * 4 + [self.reshard] * 3 + [self.disturb] * 2
        await self.rng.choice([*steps, self.crash, self.fail_over, self.switch])()
        for site in (self.regions.east, self.regions.west):
            # A message that the site once had and that is now missing from its backlog was acknowledged there.
            with suppress(InvalidArgument):  # A shard was trimmed while it was being read.
                self.seen[site.name].update(await numbers(site))
            assert self.seen[site.name] - set(await backlog(site)) <= self.acknowledged

    async def publish(self) -> None:
        is_shared = self.primary.record().mode is GeoMode.ACTIVE_ACTIVE
        site = self.rng.choice([self.primary, self.primary.peer]) if is_shared else self.primary
        first, self.published = self.published, self.published + self.rng.randint(1, 12)
        await publish(site, range(first, self.published), KEYS)

    async def consume(self) -> None:
        client, wanted = await self.primary.client(), self.rng.randint(1, 12)
        if self.kind == "stream":
            consumer = client.stream_consumer(TOPIC, subscription=BILLING)
        else:
            consumer = client.queue_consumer(TOPIC, subscription=BILLING, key_ordered=self.kind == "ordered")
        async with consumer:
            for _ in range(min(wanted, len(await backlog(self.primary)))):
                received = await consumer.receive_batch(1, timeout=0.3)
                if not received:
                    break
                if self.kind != "queue" or self.faults.random() < 0.8:
                    self.acknowledged.add(number_of(received[0]))
                    await consumer.ack(received[0])

    async def reshard(self) -> None:
        site = self.rng.choice([self.regions.east, self.regions.west])
        layout, topics = await site.broker.topics.get(TOPIC), (await site.client()).admin.topics
        shards = sorted((one for one in layout.shards if one.state is ShardState.OPEN), key=lambda one: one.first_slot)
        chosen = [one.shard_id for one in shards[self.rng.randrange(len(shards)) :][: self.rng.randint(1, 2)]]
        with suppress(MagnetarError):
            await (topics.split(TOPIC, chosen[0]) if len(chosen) == 1 else topics.merge(TOPIC, chosen))

    async def disturb(self) -> None:
        self.loss = self.rng.choice([0.0, 0.0, 0.3, 1.0])

    async def crash(self) -> None:
        site = self.rng.choice([self.regions.east, self.regions.west])
        broker = self.rng.choice(site.brokers)
        await site.kill(broker)
        await site.end_session(broker)
        await site.start_broker(broker.settings.id)

    async def fail_over(self) -> None:
        self.regions.cut()
        await fail_over(former := self.primary.peer)
        await self.consume()  # The former primary continues until it learns of the new term.
        self.primary = former
        self.loss = 0.0
        self.regions.cut(False)
        await self.agree()

    async def switch(self) -> None:
        """Switches to the standby, which must then repeat nothing that the primary had acknowledged."""
        self.loss, former = 0.0, self.primary

        async def has_begun() -> bool:
            with suppress(grpc.aio.AioRpcError):
                return bool(await call(former, "SwitchPrimary", to=former.peer.name, timeout_ms=60_000))
            return False

        done = self.seen[former.name] - set(await backlog(former))
        await until(has_begun)
        self.primary = former.peer
        await self.agree()
        assert done.isdisjoint(await backlog(self.primary))

    async def agree(self) -> None:
        def roles(site: Site) -> set[bool]:
            return {broker.topics.geo.namespaces[NAMESPACE].record.is_primary for broker in site.brokers}

        await eventually(lambda: (roles(self.primary), roles(self.primary.peer)) == ({True}, {False}))

    async def finish(self) -> None:
        """Checks that both clusters come to the same backlog, and that neither keeps an acknowledged message."""
        self.loss, admin = 0.0, (await self.primary.client()).admin
        needed = set(range(self.published)) - self.acknowledged

        async def both_have_the_rest() -> bool:
            return needed <= set(await backlog(self.primary)) & set(await backlog(self.primary.peer))

        async def nothing_is_kept() -> bool:
            await admin.subscriptions.skip(TOPIC, BILLING, count=self.published + 1)
            brokers = [*self.regions.east.brokers, *self.regions.west.brokers]
            logs = [shard.log for broker in brokers for shard in broker.served.of_topic(TOPIC)]
            return all(cursor.floor == log.end_offset for log in logs for cursor in log.cursors.values())

        await until(both_have_the_rest)
        await until(nothing_is_kept)


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_failover_at_any_moment_skips_no_message(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.shard.subscriptions.shard_subscriptions.RECONNECT_GRACE_S", 0.0)
    monkeypatch.setattr("magnetar.shard.geo.origin_index.BLOCK_OFFSETS", 4)
    monkeypatch.setattr("magnetar.shard.geo.ack_report.MESSAGES_PER_REPORT", 5)
    async with two_regions(tmp_path, brokers=2) as regions:
        mode = GeoMode.ACTIVE_ACTIVE if seed % 2 else GeoMode.ONE_WAY
        for site, shards in ((regions.east, 2), (regions.west, 3)):
            await (await site.client()).admin.topics.create(TOPIC, shards=shards)
            await select(site, BILLING)
        await enable(regions, mode=mode.value)
        await paired(regions)
        await subscribe(regions.east)
        history = History(regions, seed)
        for _ in range(25):
            await history.step()
        await history.finish()
