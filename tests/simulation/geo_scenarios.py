"""The drills that follow a run with two clusters. Each has its own topic, and only the faults that it makes itself."""

import asyncio
import random
from contextlib import suppress
from datetime import UTC, datetime

from simulation.geo_history import SITES, other
from simulation.geo_link import Call, every_call
from simulation.geo_sites import REPLICATED, Sites

from magnetar.client import (
    EARLIEST,
    LATEST,
    AlreadyExists,
    Backoff,
    Client,
    DeadLetter,
    MagnetarError,
    NotPrimary,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.v1 import geo_admin_pb2 as pb

TOPIC = "public/default/drill"
"""It retains all of its messages."""
OUTPUT = "public/default/output"
NAME = "replicated-drill"
QUIET_S = 3.0
"""A consumer that receives nothing for this long has received everything."""
REPORTED_S = 4.0
"""The time in which a working link copies subscriptions and acknowledgements."""
CALLS_WITH_DATA = ("Replicate", "ReportAcks", "SyncSubscriptions")
DAY_S = 86_400


class Drill:
    """The steps of which drills consist."""

    def __init__(self, sites: Sites, rng: random.Random) -> None:
        self.sites = sites
        self.rng = rng
        self.published: list[bytes] = []
        self._first_call = len(sites.link.calls)

    async def create(self, topic: str = TOPIC) -> None:
        async def create(client: Client) -> None:
            await client.admin.topics.create(topic, shards=self.rng.choice([1, 2]))
            await client.admin.topics.policy(topic, retention=30 * DAY_S)

        await self.sites.at(self.sites.primary, create)

    async def publish(self, count: int, site: str = "") -> list[bytes]:
        """Publishes messages with one key, so that they have one order."""

        async def publish(client: Client) -> None:
            async with client.producer(TOPIC) as producer:
                for payload in payloads:
                    await producer.send(payload, key="k")

        payloads = [b"%d" % (len(self.published) + number) for number in range(count)]
        self.published += payloads
        await self.sites.at(site or self.sites.primary, publish)
        return payloads

    async def read(self, site: str, topic: str = TOPIC) -> list[bytes]:
        async def read(client: Client) -> list[bytes]:
            with suppress(TopicNotFound):
                await client.admin.topics.describe(topic)
                async with client.reader(topic, stop=LATEST) as reader:
                    return [message.payload async for message in reader]
            return []

        return await self.sites.at(site, read)

    async def copied(self, expected: list[bytes] | None = None) -> None:
        """Waits until both clusters have exactly these messages."""

        async def difference() -> str:
            found = {site: await self.read(site) for site in SITES}
            if any(len(set(some)) < len(some) for some in found.values()):
                self.sites.fail(f"duplicate: the clusters have {found}")
            return "" if all(some == wanted for some in found.values()) else f"the clusters have {found}, not {wanted}"

        wanted = self.published if expected is None else expected
        await self.sites.until(difference, "lost")

    async def consume(self, count: int | None = None, site: str = "", start: object = EARLIEST) -> list[bytes]:
        """Acknowledges `count` messages, or all, and returns them. It creates the subscription if there is none."""

        async def consume(client: Client) -> list[bytes]:
            found: list[bytes] = []
            async with client.stream_consumer(TOPIC, subscription=NAME, start=start) as consumer:
                while len(found) != count and (messages := await consumer.receive_batch(1, timeout=QUIET_S)):
                    found.append(messages[0].payload)
                    await consumer.ack(messages[0])
            return found

        return await self.sites.at(site or self.sites.primary, consume)

    def calls(self) -> list[Call]:
        """Returns the calls about the drill's topic so far, except those that carry no data."""
        calls = [call for call in self.sites.link.calls[self._first_call :] if TOPIC.encode() in call.request]
        return list(dict.fromkeys(call._replace(address="") for call in calls if call.name in CALLS_WITH_DATA))

    async def repeat(self, calls: list[Call]) -> None:
        for call in calls:
            await self.sites.link.repeat(call)

    async def lose_primary(self) -> None:
        """Cuts the link and fails over."""
        self.sites.link.cut()
        await self.sites.failover(self.sites.standby)
        await asyncio.sleep(1.0)

    def expect(self, kind: str, found: list[bytes], wanted: list[bytes]) -> None:
        if found != wanted:
            self.sites.fail(f"{kind}: the drill got {found} instead of {wanted}")


async def add_subscription(drill: Drill) -> None:
    """A subscription is created when the standby already has messages. A failover continues where it stopped."""
    await drill.create()
    await drill.publish(6)
    await drill.copied()
    done = await drill.consume(drill.rng.randrange(4))
    await asyncio.sleep(REPORTED_S)
    await drill.lose_primary()
    drill.expect("skipped", await drill.consume(start=LATEST), drill.published[len(done) :])


async def lose_subscription(drill: Drill) -> None:
    """A failover comes before a new subscription is copied. Its consumer must not begin at the end of the topic."""
    sites = drill.sites
    await drill.create()
    await drill.publish(4)
    await drill.copied()
    sites.link.cut()
    await drill.consume(0)
    await drill.lose_primary()
    if drill.rng.random() < 0.7:
        sites.link.mend()
        await asyncio.sleep(drill.rng.choice([1.0, 10.0]) * drill.rng.random())
    drill.expect("skipped", await drill.consume(start=LATEST), drill.published)


async def rewind(drill: Drill) -> None:
    """A subscription leaves the policy, seeks and is added again. The earlier calls then arrive a second time."""

    async def seek(client: Client) -> None:
        async def refusal() -> str:
            try:
                await client.admin.subscriptions.seek(TOPIC, NAME, EARLIEST)
            except MagnetarError as error:
                return str(error)
            return ""

        await client.admin.topics.policy(TOPIC, geo_subscriptions="another")
        await drill.sites.until(refusal)
        await client.admin.topics.policy(TOPIC, geo_subscriptions=REPLICATED)

    await drill.create()
    await drill.publish(5)
    await drill.consume(5)
    await asyncio.sleep(REPORTED_S)
    earlier = drill.calls()
    await drill.sites.at(drill.sites.primary, seek)
    done = await drill.consume(2)
    await asyncio.sleep(REPORTED_S)
    await drill.repeat(earlier)
    await drill.sites.switch()
    drill.expect("skipped", await drill.consume(), drill.published[len(done) :])


async def redefine(drill: Drill) -> None:
    """Either cluster creates, consumes and deletes one subscription, between failovers and late calls.

    Afterwards, a switch must continue exactly where the primary's consumer has stopped.
    """
    sites, rng = drill.sites, drill.rng

    async def delete(client: Client) -> None:
        with suppress(SubscriptionNotFound):
            await client.admin.subscriptions.delete(TOPIC, NAME)

    async def use(site: str) -> None:
        with suppress(NotPrimary, AlreadyExists):
            await (drill.consume(rng.randrange(2), site) if rng.random() < 0.6 else sites.at(site, delete))

    await drill.create()
    await drill.publish(20)
    await drill.copied()
    for _ in range(12):
        roll = rng.random()
        if roll < 0.55:
            await use(rng.choice([site for site in SITES if sites.history.records[site].is_primary] or SITES))
        elif roll < 0.7:
            sites.link.cut()
            await sites.try_failover(sites.standby, accept_loss=True)
        elif roll < 0.9:
            sites.link.mend()
            await asyncio.sleep(REPORTED_S * rng.random())
        else:
            await drill.repeat(rng.sample(drill.calls(), min(5, len(drill.calls()))))
    sites.link.mend()
    await sites.agreed()
    await asyncio.sleep(3 * REPORTED_S)
    await drill.consume()  # A subscription that the primary took over from the standby is unprotected until then.
    await drill.publish(4)
    (last,) = await drill.consume(1)
    await drill.repeat(drill.calls())
    await sites.switch()
    drill.expect("switch", await drill.consume(), drill.published[drill.published.index(last) + 1 :])


async def reseed(drill: Drill) -> None:
    """The standby's topic is created again. The last earlier calls arrive there before the link starts over."""
    sites = drill.sites
    await drill.create()
    for _ in range(2):
        await drill.publish(3)
        await drill.copied()
    done = await drill.consume(2)
    await asyncio.sleep(REPORTED_S)
    earlier = drill.calls()
    sites.link.loses_request = lambda call: call.name == "Replicate"
    await sites.must(sites.standby, "ReseedTopic", pb.ReseedTopicRequest(topic=TOPIC, accept_loss=True))
    await asyncio.sleep(REPORTED_S)
    await drill.repeat(earlier[::-1])
    sites.link.mend()
    await drill.publish(2)
    await drill.copied()
    await sites.switch()
    drill.expect("switch", await drill.consume(), drill.published[len(done) :])


async def lose_output(drill: Drill) -> None:
    """A scheduled message or a dead letter is published, but cannot be replicated. It must survive a failover."""
    sites = drill.sites
    world = sites.worlds[sites.primary]

    async def schedule(client: Client) -> None:
        due = datetime.fromtimestamp(world.clock(world.brokers()[0])() / 1e6 + REPORTED_S, UTC)
        async with client.producer(OUTPUT) as producer:
            await producer.send(b"0", deliver_at=due)

    async def give_up(client: Client) -> None:
        letters = DeadLetter(topic=OUTPUT)
        async with client.queue_consumer(
            TOPIC, subscription=NAME, start=EARLIEST, dead_letter=letters, redelivery=Backoff(0.1, 60)
        ) as queue:
            for message in await queue.receive_batch(1, timeout=QUIET_S):
                await queue.dead_letter(message)

    async def lacking() -> str:
        return "" if b"0" in await drill.read(sites.primary, OUTPUT) else "the new primary lacks the output"

    is_scheduled = drill.rng.random() < 0.6
    await drill.create()
    await drill.create(OUTPUT)
    await drill.publish(1)
    await drill.copied()
    await asyncio.sleep(REPORTED_S)
    if is_scheduled:
        await sites.at(sites.primary, schedule)
        await asyncio.sleep(REPORTED_S / 2)
    sites.link.loses_request = lambda call: call.name == "Replicate" and OUTPUT.encode() in call.request
    if not is_scheduled:
        await sites.at(sites.primary, give_up)
    await asyncio.sleep(2 * REPORTED_S)
    await drill.lose_primary()
    if not is_scheduled:
        await sites.at(sites.primary, give_up)
    await sites.until(lacking, "lost")


async def roll_back(drill: Drill) -> None:
    """One cluster continues from an older copy of its data directories, so that it may use offsets a second time.

    The clusters must not exchange messages of the topic until an operator has decided which copy to keep.
    """
    sites = drill.sites
    site = drill.rng.choice([sites.primary, sites.primary, sites.standby])
    await drill.create()
    await drill.publish(3)
    await drill.copied()
    copy = await drill.rng.choice([sites.copy_data, sites.snapshot])(site)
    await drill.publish(2)
    await drill.copied()
    kept, was_primary = list(drill.published), site == sites.primary
    for broker in sites.worlds[site].brokers():
        sites.worlds[site].kill(broker)  # A broker that stops in an orderly way has time to renew its marker.
    await sites.restore_data(site, copy)
    await asyncio.sleep(REPORTED_S)
    await sites.add_peer(site)
    if was_primary:
        await sites.until(lambda: sites.try_failover(site, accept_loss=True))
        await sites.agreed()
    await asyncio.sleep(REPORTED_S)
    for _ in range(2):
        await drill.publish(2)
    await asyncio.sleep(REPORTED_S)
    if was_primary:
        drill.expect("diverged", await drill.read(other(site)), kept)
        await sites.until(lambda: sites.try_failover(other(site), accept_loss=True))
        await sites.agreed()
    else:
        drill.expect("diverged", await drill.read(site), kept[:3])
        kept = list(drill.published)
    await sites.must(site, "ReseedTopic", pb.ReseedTopicRequest(topic=TOPIC, accept_loss=True))
    await drill.copied(kept + await drill.publish(1))


async def outlast(drill: Drill) -> None:
    """The link loses a response, and is then down for longer than unused subscriptions and producers are kept."""
    sites = drill.sites

    async def stay_connected(client: Client) -> None:
        async with client.stream_consumer(TOPIC, subscription=NAME):
            await sites.long_outage()
            # An open shard ignores jumps of the clock, so the primary has not noted this use. The standby keeps the
            # policy until the link works again.
            await client.admin.topics.policy(TOPIC, unset=["expire_subscriptions"], allow_drop=True)

    async def subscriptions(client: Client) -> list[str]:
        return [one.subscription for one in await client.admin.subscriptions.list(TOPIC)]

    await drill.create()
    await sites.at(
        sites.primary, lambda client: client.admin.topics.policy(TOPIC, expire_subscriptions=7 * DAY_S, allow_drop=True)
    )
    await drill.publish(2)
    done = await drill.consume(1)
    await drill.copied()
    await asyncio.sleep(REPORTED_S)
    sites.link.loses_response = every_call
    await drill.publish(2)
    await asyncio.sleep(1.0)
    await sites.at(sites.primary, stay_connected)
    await drill.publish(2)
    await drill.read(sites.standby)
    await asyncio.sleep(sites.worlds[sites.standby].shape.trim_interval_s)
    if await sites.at(sites.standby, subscriptions) != [NAME]:
        sites.fail("expired: the standby has deleted a replicated subscription")
    sites.link.mend()
    await drill.copied()
    await sites.switch()
    drill.expect("switch", await drill.consume(), drill.published[len(done) :])


async def split_backlog(drill: Drill) -> None:
    """Both clusters split the topic while the link is down and the primary consumes. The link recovers slowly."""
    sites, rng = drill.sites, drill.rng

    async def split(client: Client) -> None:
        for shard in (await client.admin.topics.describe(TOPIC, open_only=True)).shards:
            await client.admin.topics.split(TOPIC, shard.shard, parts=rng.choice([2, 3]))

    await drill.create()
    await drill.publish(2)
    await drill.consume(0)
    await drill.copied()
    sites.link.loses_response = lambda call: call.name == "Replicate"
    await drill.publish(1)
    await asyncio.sleep(1.0)
    sites.link.cut()
    await drill.publish(1)
    for site in SITES:
        await sites.at(site, split)
    await drill.publish(2)
    await drill.consume(len(drill.published))
    sites.link.mend()
    if rng.random() < 0.5:
        sites.link.loses_request = lambda call: call.name == "Replicate"
        await asyncio.sleep(3 * REPORTED_S)
        sites.link.mend()
        await drill.copied()
        await sites.switch()
        drill.expect("switch", await drill.consume(), [])
        return
    first: dict[str, bytes] = {}  # The first report is lost however often it is sent. No later one may overtake it.
    sites.link.loses_request = lambda call: (
        call.name == "ReportAcks" and first.setdefault(call.name, call.request) == call.request
    )
    await drill.copied()
    await asyncio.sleep(2 * REPORTED_S)
    await drill.lose_primary()
    repeated = await drill.consume()
    drill.expect("key order", repeated, drill.published[len(drill.published) - len(repeated) :])


DRILLS = (split_backlog, add_subscription, lose_subscription, rewind, redefine, reseed, lose_output, roll_back, outlast)
