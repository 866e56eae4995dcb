"""Any text is a name for Pulsar's clients, and patterns and readers follow the topics."""

import logging

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from magnetar.client import EARLIEST, MagnetarError
from magnetar.pulsar.protocol.names import parse_name
from magnetar.wire.names import TopicName, escaped, is_name, is_plain_name

PREFIX = "persistent://public/default/"
SPRING = "org.springframework.Pulsar.PulsarListenerEndpointContainer#0"


@pytest.mark.slow
@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.text(min_size=1, max_size=40), st.sampled_from(["persistent", "non-persistent"]))
@example("x" * 300, "persistent")
@example("x%non-persistent", "persistent")
@example("-a/b", "non-persistent")
def test_each_text_has_a_valid_name_of_its_own(text, domain):
    full = f"{domain}://a:b/c=d/{text}"
    name = parse_name(full)
    assert str(name) == full
    assert str(TopicName.parse(name.topic)) == name.topic
    assert (escaped(text) == text) == is_plain_name(text)


def test_only_the_canonical_form_of_an_escaped_name_is_valid():
    assert escaped("-é #") == "%2D%C3%A9%20%23"
    assert not any(map(is_name, ["%41", "a%3a", "a%", "a%2Db", "%FF", "%non-durable", "a%non-durable%non-persistent"]))


async def test_native_clients_use_the_escaped_names(raw, native):
    await raw.producer("tg:日本")
    await raw.ask("subscribe", topic="tg:日本", subscription=SPRING, type="SHARED")
    await raw.publish(b"x")
    [topic] = await native.admin.topics.list()
    assert topic == "public/default/tg%3A%E6%97%A5%E6%9C%AC"
    [found] = await native.admin.subscriptions.list(topic)
    assert (found.subscription, found.backlog_messages) == (SPRING.replace("#", "%23"), 1)
    async with native.reader(topic, start=EARLIEST) as reader:
        assert (await reader.receive()).payload == b"x"


async def test_a_watch_reports_new_partitions_and_deleted_topics(raw, native, broker):
    async def update():
        found = (await raw.receive("watch_update")).body
        return [[name.removeprefix(PREFIX) for name in names] for names in (found.created, found.deleted)]

    await raw.producer("a:0")
    opened = await raw.ask("watch_topics", watch_id=7, namespace="public/default", pattern=PREFIX + r"a\W?\d")
    assert list(opened.topics) == [PREFIX + "a:0"]
    await native.admin.topics.create("b1")
    await raw.producer("non-" + PREFIX + "a1", 1)
    await native.admin.topics.create("a2", partitions=2)
    assert await update() == [["a2-partition-0", "a2-partition-1"], []]
    await native.admin.topics.add_partitions("a2", total=3)
    assert await update() == [["a2-partition-2"], []]
    hidden, broker.topics.on_stored = broker.topics.on_stored, []
    await native.admin.topics.delete("a%3A0")
    broker.topics.on_stored = hidden
    for missed_changes in broker.topics.on_gap:
        missed_changes()
    assert await update() == [[], ["a:0"]]
    await raw.ask("close_watch", watch_id=7)
    await native.admin.topics.create("a3")
    await raw.sync()
    assert not [one for one in raw.unread if one.name == "watch_update"]


async def test_a_reader_stops_automatic_scaling_but_an_administrator_can_still_split(raw, native):
    async with native.producer("t") as producer:
        await producer.send(b"x")
    await raw.ask("subscribe", topic="t", subscription="reader", durable=False)
    assert (await native.admin.topics.policy("t")).auto == "off"
    await native.admin.topics.split("t")
    await raw.receive("close_consumer")
    await raw.producer("pinned")
    with pytest.raises(MagnetarError, match="Pulsar clients"):
        await native.admin.topics.split("pinned")


async def test_keys_from_both_kinds_of_producers_are_reported(raw, native, broker, caplog):
    async def warns(key):
        caplog.clear()
        async with native.producer("t") as producer:
            await producer.send(b"x", key=key)
        return "loses its order" in caplog.text, any("loses its order" in one for one in broker.protocols[-1].notices())

    caplog.set_level(logging.WARNING, "magnetar.client")
    await native.admin.topics.create("t", partitions=2)
    await raw.producer("t-partition-0")
    await raw.publish(b"x")
    await raw.sync()
    assert not (await broker.topics.get("public/default/t")).has_pulsar_keys
    await raw.publish(b"x", key=b"k")
    await raw.sync()
    assert await warns(None) == (False, False)
    assert await warns("k") == (True, True)


async def test_a_native_client_is_told_the_escaped_name(native):
    with pytest.raises(MagnetarError, match="write tg%3Ajobs "):
        await native.admin.topics.describe("tg:jobs")
