"""The rule that makes group ACLs hold for subscriptions and scheduled messages, in every protocol."""

import asyncio
import random
from datetime import timedelta
from fnmatch import fnmatchcase
from urllib.parse import quote

import pytest

from magnetar.client import (
    AccessLoss,
    DeadLetter,
    InvalidArgument,
    KafkaAcl,
    NotAuthorized,
    SubscriptionNotFound,
)
from magnetar.console.data.query_cache import Seen
from magnetar.console.views.access import access_page
from magnetar.console.widgets.paging import Paging
from magnetar.gateway.runtime import serving
from magnetar.gateway.settings import Settings
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.metadata.model.access_codec import decode_mode, decode_settings, encode_settings
from magnetar.metadata.model.access_records import AccessMode, AccessSettings, GroupAcls
from magnetar.metadata.store import Delete, Put
from magnetar.pulsar.protocol.errors import ErrorCode
from magnetar.wire.names import escaped
from testing.broker_fixtures import cluster
from testing.broker_world import KEYSPACE
from testing.gateway_world import calling
from testing.kafka_acls import group_requests, is_denied
from testing.pulsar import Refused
from testing.shared_broker import shared

__all__ = ["cluster", "shared"]

ORDERS = "public/default/a.orders"
TOPICS, NAMES = ("a.orders", "b.events"), ("billing", "b.one", "b:two")
LATER = timedelta(hours=1)


def test_the_stored_rule_keeps_its_bytes_and_the_mode_stays_readable():
    settings = AccessSettings(AccessMode.ENFORCE, GroupAcls.REQUIRED)
    assert encode_settings(settings) == b"\x08\x03\x80\x23\x02"
    assert decode_settings(encode_settings(settings)) == settings
    assert decode_mode(encode_settings(settings)) is AccessMode.ENFORCE
    assert encode_settings(AccessSettings(AccessMode.ENFORCE)) == b"\x08\x03"


async def reader(shared, name="b", groups="b.*"):
    """Returns the token of a principal with the ACLs of `kafka-acls --consumer`."""
    await shared.admin.access.grant(f"token:{name}", ORDERS, "consume")
    if groups:
        await shared.allow_group(f"token:{name}", groups)
    return await shared.token(name)


def expected(grants, acls, topic, name, *, is_required):
    """The rules as the reference states them."""
    mine = [(action, names) for action, topics, names in grants if fnmatchcase(topic, topics) and action != "produce"]
    is_named = any(action == "consume" and names != "*" and fnmatchcase(name, names) for action, names in mine)
    if not acls:
        return is_named or any(action == "admin" or (names == "*" and not is_required) for action, names in mine)
    has_acl = any(operation in ("read", "all") and fnmatchcase(name, pattern) for operation, pattern in acls)
    return is_named or (has_acl and bool(mine))


def generated(rng):
    actions, topics = ("consume", "consume", "consume", "admin", "produce"), ("a.*", "*", *TOPICS)
    names = ("*", "*", "*", "billing", "b.*")
    grants = [(rng.choice(actions), rng.choice(topics), rng.choice(names)) for _ in range(rng.randint(1, 3))]
    grants = [(action, topics, "*" if action == "admin" else names) for action, topics, names in grants]
    operations, groups = ("read", "read", "all", "describe", "delete"), ("b.*", "b:*", "billing", "*", "other")
    return grants, [(rng.choice(operations), rng.choice(groups)) for _ in range(rng.choice((0, 1, 1, 2)))]


async def natively(call):
    try:
        await call
    except NotAuthorized:
        return False
    except SubscriptionNotFound:
        pass
    return True


async def answers(shared, rest, gateway, token, topic, name):
    """Returns whether each way to use a subscription lets the holder of the token in."""
    client, pulsar, own = await shared.native(token), await shared.pulsar(token), escaped(name)

    async def consume():
        async with client.queue_consumer(topic, subscription=own, create=False):
            pass

    headers = {"authorization": f"Bearer {token}"}
    path = f"/v1/topics/public/default/{topic}/subscriptions/{quote(own)}"
    found = {
        "consume": await natively(consume()),
        "seek": await natively(client.admin.subscriptions.skip(topic, own, count=1)),
        "delete": await natively(client.admin.subscriptions.delete(topic, own)),
        "gateway": (await gateway.http.post(f"{path}/purge", headers=headers)).status_code != 403,
        "rest": (await rest.delete(f"/{topic}/subscription/{quote(name)}", headers=headers)).status_code
        not in (401, 403),
    }
    for is_durable in (True, False):
        try:
            await pulsar.ask("subscribe", topic=topic, subscription=name, type=1, durable=is_durable)
            await pulsar.ask("unsubscribe", consumer_id=0)
            found[f"pulsar {is_durable}"] = True
        except Refused as refused:
            found[f"pulsar {is_durable}"] = False if refused.code == ErrorCode.NOT_AUTHORIZED else refused
    await client.close()
    return found


@pytest.mark.process
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6))])
@pytest.mark.parametrize("rule", ["required", "optional"])
async def test_all_ports_and_the_check_agree_with_the_rules_for_generated_permissions(shared, rule, seed):
    rng, access, seen = random.Random(seed), shared.admin.access, set()
    for topic in TOPICS:
        await shared.admin.topics.create(topic, partitions=1)
    await access.group_acls(rule)
    rest = await shared.pulsar_rest()
    addresses = await shared.enter_async_context(serving(Settings(shared.broker.tls_address, shared.ca, port=0)))
    gateway = await shared.enter_async_context(calling(addresses, ""))
    for number in range(25):
        principal, token, (grants, acls) = f"token:u{number}", await shared.token(f"u{number}"), generated(rng)
        for action, topics, names in grants:
            await access.grant(principal, topics, action, subscriptions=names)
        for operation, pattern in acls:
            await shared.allow_group(principal, pattern, operation)
        kafka, is_required = await shared.kafka(token), rule == "required"
        for topic, name in rng.sample([(topic, name) for topic in TOPICS for name in NAMES], 3):
            case = grants, acls, topic, name
            is_allowed = expected(*case, is_required=is_required)
            found = await answers(shared, rest, gateway, token, topic, name)
            found["check"] = (await access.check(principal, "consume", topic, subscription=escaped(name))).allowed
            assert found == dict.fromkeys(found, is_allowed), case
            commit = await kafka.ask(ApiKey.OFFSET_COMMIT, **group_requests(name, topic)[ApiKey.OFFSET_COMMIT])
            checked = await access.check(principal, "consume", topic, kafka_group=name)
            assert (not is_denied(commit), checked.allowed) == (is_allowed, is_allowed), case
            seen.add(is_allowed)
    assert seen == {True, False}


async def test_the_dry_run_lists_who_would_lose_what_and_changes_nothing(shared):
    access = shared.admin.access
    await shared.admin.topics.create(ORDERS, partitions=1)
    for name in ("billing", "b.own"):
        await shared.admin.subscriptions.create(ORDERS, name, type="queue")
    await reader(shared)
    token = await reader(shared, "c", groups="")
    kafka = await shared.kafka(token)
    commit = group_requests("billing", "a.orders")[ApiKey.OFFSET_COMMIT] | {"member_id": "", "generation_id": -1}
    while (await kafka.ask(ApiKey.OFFSET_COMMIT, **commit))["topics"][0]["partitions"][0]["error_code"]:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await reader(shared, "all", groups="*")
    await access.grant("token:named", ORDERS, "consume", subscriptions="billing")
    planned = await access.group_acls("required", dry_run=True)
    assert planned.losses == (
        AccessLoss("token:c", ORDERS, (), ((ORDERS, "b.own"), (ORDERS, "billing")), ((ORDERS, "billing"),), 3),
    )
    assert (await access.group_acls()).rule == "undecided"
    await (await shared.native(token)).admin.subscriptions.describe(ORDERS, "billing")
    assert await access.group_acls("required") == planned
    assert is_denied(await kafka.ask(ApiKey.OFFSET_COMMIT, **commit))
    assert len(shared.audited(method="ConfigureGroupAcls")) == 1


async def test_the_grant_that_an_error_suggests_allows_the_subscription(shared):
    await shared.admin.topics.create(ORDERS)
    await shared.admin.access.group_acls("required")
    client = await shared.native(await shared.token("b"))
    await shared.admin.access.grant("token:b", "other", "consume")
    for name in "first", "second":
        with pytest.raises(NotAuthorized, match=f"grant token:b consume {ORDERS} --subscription NAME`"):
            await client.admin.subscriptions.create(ORDERS, name)
        await shared.admin.access.grant("token:b", ORDERS, "consume", subscriptions=name)
        await client.admin.subscriptions.create(ORDERS, name)


async def test_open_consumers_end_when_the_rule_or_an_acl_changes(shared):
    await shared.admin.topics.create(ORDERS)
    token = await reader(shared, groups="")
    client, pulsar = await shared.native(token), await shared.pulsar(token)
    await pulsar.ask("subscribe", topic="a.orders", subscription="x", type=1)
    async with client.queue_consumer(ORDERS, subscription="billing") as foreign:
        acl = await shared.allow_group("token:b", "x")
        with pytest.raises(NotAuthorized, match=r"its group ACLs limit it.*--subscription NAME"):
            await foreign.receive(timeout=30)
    async with client.queue_consumer(ORDERS, subscription="x") as own:
        await shared.admin.access.kafka_acls.delete(acl)
        with pytest.raises(NotAuthorized):
            await own.receive(timeout=30)
    await pulsar.receive("close_consumer")
    other = await shared.native(await reader(shared, "c", groups=""))
    await shared.admin.access.kafka_acls.create(KafkaAcl("token:c", "write", "transactional-id", "c"))
    async with other.queue_consumer(ORDERS, subscription="billing") as foreign:
        await shared.admin.access.group_acls("required")
        with pytest.raises(NotAuthorized, match=r"requires group ACLs.*--subscription NAME"):
            await foreign.receive(timeout=30)


async def test_a_grant_of_admin_for_some_subscriptions_is_refused(shared):
    with pytest.raises(InvalidArgument, match="admin cannot be limited"):
        await shared.admin.access.grant("token:b", ORDERS, "admin", subscriptions="b.*")


async def test_a_reader_cancels_only_its_own_scheduled_messages(shared):
    await shared.admin.access.grant("token:b", ORDERS, "produce")
    client = await shared.native(await reader(shared, groups=""))
    async with shared.root.producer(ORDERS) as owner, client.producer(ORDERS) as other:
        first, second = [await owner.send(b"foreign", deliver_after=LATER) for _ in range(2)]
        assert await other.cancel(first)
        await shared.allow_group("token:b", "b.*")
        with pytest.raises(NotAuthorized):
            await other.cancel(second)
        with pytest.raises(NotAuthorized):
            await client.admin.subscriptions.skip(f"{ORDERS}.later", "schedule", count=1)
        assert await other.cancel(await other.send(b"own", deliver_after=LATER))
        assert await owner.cancel(second)


async def test_a_consumer_with_a_group_acl_keeps_its_dead_letters(shared):
    await shared.admin.access.grant("token:b", "b.dead", ["produce", "consume"])
    await shared.admin.topics.create(ORDERS)
    client = await shared.native(await reader(shared))
    async with client.queue_consumer(
        ORDERS, subscription="b.q", dead_letter=DeadLetter(after=1, topic="b.dead")
    ) as queue:
        async with shared.root.producer(ORDERS) as producer:
            await producer.send(b"poison")
        await queue.nack(await queue.receive(timeout=30))
        async with shared.root.stream_consumer("b.dead", subscription="redrive", create=False) as dead:
            assert (await dead.receive(timeout=30)).payload == b"poison"


async def test_the_rule_outlives_a_change_of_the_mode_and_the_loss_of_its_record(shared, cluster):
    access = shared.admin.access
    await access.group_acls("required")
    await access.mode("observe")
    await cluster.store.txn([], [Delete(KEYSPACE.access_mode())])
    await access.mode("enforce")
    stored = await cluster.store.get(KEYSPACE.access_mode())
    assert decode_settings(stored.value) == AccessSettings(AccessMode.ENFORCE, GroupAcls.REQUIRED)
    await cluster.store.txn([], [Put(KEYSPACE.access_mode(), b"\xff")])
    await access.group_acls("optional")
    assert ((await access.mode()).mode, (await access.group_acls()).rule) == ("enforce", "optional")


async def test_whoami_the_check_and_the_console_show_the_acls(shared):
    access, client = shared.admin.access, await shared.native(await reader(shared))
    assert not (await access.check("token:b", "consume", ORDERS, subscription="billing")).allowed
    await reader(shared, "c", groups="")
    await access.kafka_acls.create(KafkaAcl("token:c", "write", "transactional-id", "c"))
    decision = await access.check("token:c", "consume", ORDERS, subscription="billing")
    assert decision.allowed
    assert "needs an ACL" in decision.kafka_reason
    await access.group_acls("required")
    identity = await client.admin.access.whoami()
    assert (await access.check("token:b", "consume", ORDERS, subscription="b.1")).kafka_acl == identity.kafka_acls[0]
    assert (await access.check("token:root", "consume", ORDERS, subscription="b.1")).grant.actions == (
        "admin",
        "operate",
    )
    assert (await access.check("operator:ann", "consume", ORDERS, subscription="b.1")).allowed
    page = access_page(Seen(identity), None, None, Paging(), may_change=False)
    assert "only the subscriptions and groups that a grant or a group ACL names" in str(page)
    assert [cell.text for cell in page.sections[1].rows[0]] == ["token:b", "read", "group", "b.", "prefixed"]


async def test_after_its_read_is_revoked_no_consumer_gets_more_but_the_subscriptions_stay(shared):
    await shared.admin.topics.create(ORDERS, partitions=1)
    token = await reader(shared, groups="*")
    native, pulsar = await shared.native(token), await shared.pulsar(token)
    await pulsar.ask("subscribe", topic=f"persistent://{ORDERS}-partition-0", subscription="pulsar")
    async with native.queue_consumer(ORDERS, subscription="queue") as queue, native.reader(ORDERS) as plain:
        await shared.admin.access.revoke("token:b", ORDERS, "consume")
        async with shared.root.producer(ORDERS) as producer:
            await producer.send(b"secret")
        for consumer in (queue, plain):
            with pytest.raises(NotAuthorized):
                await consumer.receive(timeout=30)
    assert (await pulsar.receive()).name == "close_consumer"
    assert {one.subscription for one in await shared.admin.subscriptions.list(ORDERS)} == {"pulsar", "queue"}
