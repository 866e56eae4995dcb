"""The layout of the pages, the keyboard, and the exchange with Kafka clients."""

import asyncio
import json
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from itertools import count, product

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

from magnetar.client import ClusterHealth, HealthIncident
from magnetar.client import connect as connect_async
from magnetar.client.sync import connect
from magnetar.console.server import ConsoleServer
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime.runner import PipelineRun
from testing.console_browser import PATIENCE_MS, column, wait_for_figure
from testing.forked_server import ForkedServer

TOPIC = "/topics/public/default/orders"
BILLING = f"{TOPIC}/subscriptions/billing"
PAGES = (
    "/",
    "/topics",
    TOPIC,
    BILLING,
    f"{TOPIC}/messages",
    f"{TOPIC}/change/split",
    f"{TOPIC}/change/publish",
    f"{BILLING}/change/delete",
    "/storage",
    "/topics/public/default/large",
    "/bookies/bookie0",
    "/brokers/broker0",
    "/groups",
    "/undo",
    "/pipelines",
    "/pipelines/checks",
)


async def reject_payments(address: str) -> None:
    pipeline = Pipeline("checks")
    pipeline.each("payments", name="check", errors="dead-letter")(lambda row: row["a_field_with_a_long_name" * 5])
    async with connect_async(address) as client:
        await PipelineRun(client, pipeline, wait=False).run()


@pytest.fixture(scope="module", autouse=True)
def topics(server, client):
    client.admin.topics.create("orders", shards=4)
    client.admin.subscriptions.create("orders", "billing", type="queue")
    with client.producer("large") as producer:
        producer.send_many([b"x" * 1000] * 20)
    with client.producer("payments") as producer:
        producer.send(b"{}")
    with ThreadPoolExecutor() as thread:  # Playwright may already be running an event loop in this thread.
        thread.submit(asyncio.run, reject_payments(server)).result()


@pytest.mark.parametrize(("scheme", "width"), [("light", 1280), ("dark", 390)])
def test_pages_fit_the_screen_and_obey_their_content_policy(console: str, page, scheme: str, width: int) -> None:
    page.emulate_media(color_scheme=scheme)
    page.set_viewport_size({"width": width, "height": 800})
    for path in PAGES:
        page.goto(console + path)
        assert page.evaluate("document.documentElement.scrollWidth") == width, path
        dark = page.evaluate("getComputedStyle(document.body).backgroundColor") == "rgb(16, 19, 23)"
        assert dark == (scheme == "dark")


def test_the_segment_map_leads_to_messages_whose_ids_stay_on_one_line(console: str, page) -> None:
    page.goto(f"{console}/topics/public/default/large")
    colours = {
        page.get_by_role("link", name=name).evaluate("a => getComputedStyle(a).color") for name in ("Delete", "Split")
    }
    assert len(colours) == 2
    page.locator(".segments svg a").click()
    page.get_by_text("Segments, newest first").wait_for()
    page.get_by_role("link", name="Messages").click()
    assert page.locator("td[data-column=id] a").first.evaluate("a => a.getClientRects().length") == 1


def test_a_link_within_a_sentence_is_more_than_a_colour(console: str, page) -> None:
    page.goto(f"{console}/topics")
    page.evaluate(
        """document.body.insertAdjacentHTML("beforeend", "<ul class=remarks><li>A disk fills <a href=/>Look")"""
    )
    line = page.get_by_role("link", name="Look").evaluate("link => getComputedStyle(link).textDecorationLine")
    assert line == "underline"


def test_a_page_follows_the_cluster_and_leaves_the_reader_alone(server: str, console: str, page) -> None:
    page.goto(console + TOPIC)
    page.get_by_role("link", name="billing").focus()
    with connect(server) as client, client.producer("orders") as producer:
        producer.send(b"1")
    page.locator("tr", has_text="billing").get_by_text("1", exact=True).wait_for()
    assert page.evaluate("document.activeElement.textContent") == "billing"
    page.keyboard.press("/")
    page.keyboard.type("orders/p")  # No key acts in the field.
    page.keyboard.press("Enter")
    page.get_by_text("No topic has orders/p in its name.").wait_for()
    assert page.locator("input[type=search]").input_value() == "orders/p"


def test_a_message_is_published_and_skipped_with_the_keyboard_alone(console: str, page) -> None:
    page.goto(console + TOPIC)
    page.get_by_role("link", name="Publish a test message").press("Enter")
    page.get_by_role("textbox", name="message", exact=True).press_sequentially("<b>hello</b>\n")
    page.get_by_role("button", name="Preview").press("Enter")
    page.get_by_role("button", name="Publish message").press("Enter")
    page.get_by_role("link", name="Message ").press("Enter")
    page.get_by_text("<b>hello</b>").wait_for()
    page.goto(f"{console}{BILLING}/change/skip")
    page.get_by_label("number of messages").press_sequentially("01")
    page.keyboard.press("Enter")
    page.get_by_role("button", name="Skip 1 message").wait_for()
    page.wait_for_load_state()
    page.get_by_label("number of messages").fill("1")
    assert page.get_by_role("button", name="Skip 1 message").is_disabled(), "the form was edited after the preview"
    page.keyboard.press("Enter")
    page.get_by_role("button", name="Skip 1 message", disabled=False).press("Enter")
    page.get_by_text("billing has skipped 1 message").wait_for()


def kafka_consumer(addresses: dict[str, str], group: str) -> Consumer:
    settings = {"group.id": group, "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    return Consumer({"bootstrap.servers": addresses["kafka"], **settings})


def run_shown_command(server: str, words: str) -> str:
    arguments = [*shlex.split(words)[1:], "--server", server]
    with ForkedServer(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as ran:
        output, errors = ran.communicate(timeout=PATIENCE_MS / 1000)
        assert ran.returncode == 0, errors
        return output


def test_the_offsets_of_a_kafka_consumer_are_reset_once_it_has_stopped(
    addresses: dict[str, str], console: str, page
) -> None:
    patience_s, noon_ms = PATIENCE_MS / 1000, 1_767_268_800_000  # 2026-01-01 12:00 UTC
    with connect(addresses["server"]) as client:
        client.admin.topics.create("clicks", partitions=2)
    producer = Producer({"bootstrap.servers": addresses["kafka"]})
    for partition, offset in product(range(2), range(10)):
        producer.produce("clicks", b"x", partition=partition, timestamp=noon_ms + 60_000 * (offset - partition))
    assert producer.flush(patience_s) == 0
    member, observer = kafka_consumer(addresses, "stats"), kafka_consumer(addresses, "stats")
    member.subscribe(["clicks"])
    assert len(member.consume(20, patience_s)) == 20
    member.commit(asynchronous=False)

    def partitions(offset: int = -1) -> list[TopicPartition]:
        return [TopicPartition("clicks", one, offset) for one in range(2)]

    def committed() -> list[int]:
        return [one.offset for one in observer.committed(partitions(), patience_s)]

    def preview(to: str, value: str = "", partitions: str = "") -> None:
        page.goto(f"{console}/topics/public/default/clicks/subscriptions/stats")
        page.get_by_role("link", name="Reset offsets").click()
        page.get_by_label("reset to").select_option(to)
        page.get_by_role("textbox", name="time, offset or shift").fill(value)
        page.get_by_role("textbox", name="partitions").fill(partitions)
        with page.expect_navigation():
            page.get_by_role("button", name="Preview").click()

    apply = {"role": "button", "name": "Reset offsets"}
    preview("earliest")
    page.get_by_text("it has 1 member: stop its consumers first").wait_for()
    assert page.get_by_role(**apply).count() == 0
    member.close()
    at_time = [one.offset for one in observer.offsets_for_times(partitions(noon_ms + 180_000), patience_s)]
    assert at_time == [3, 4]
    for form, offsets in [
        (("earliest",), [0, 0]),
        (("latest", "", "1"), [0, 10]),
        (("a time", "2026-01-01 12:03"), at_time),
        (("a time", "2026-01-01 12:09"), [9, 10]),
        (("an offset", "7", "0"), [7, 10]),
    ]:
        before = committed()
        preview(*form)
        assert committed() == before
        page.get_by_role(**apply).click()
        page.get_by_text("The offsets of stats were reset").wait_for()
        assert committed() == offsets, form
    preview("a shift", "-2")
    assert page.locator("td[data-column='new offset']").all_inner_texts() == ["5", "8"]
    words = page.locator(".terminal code").inner_text()
    planned = json.loads(run_shown_command(addresses["server"], f"{words} --dry-run --output json"))
    assert [(one["before"], one["after"]) for one in planned["partitions"]] == [(7, 5), (10, 8)]
    assert run_shown_command(addresses["server"], words).count("reads 2 again") == 2
    observer.subscribe(["clicks"])
    resumed = sorted((one.partition(), one.offset()) for one in observer.consume(7, patience_s))
    observer.close()
    assert resumed == [(0, 5), (0, 6), (0, 7), (0, 8), (0, 9), (1, 8), (1, 9)]


def test_messages_with_headers_and_a_schema_are_exchanged_with_kafka_clients(
    addresses: dict[str, str], console: str, page
) -> None:
    patience_s, path = PATIENCE_MS / 1000, f"{console}/topics/public/default/invoices"
    registry = SchemaRegistryClient({"url": addresses["http"]})
    context = SerializationContext("invoices", MessageField.VALUE)
    serialize = AvroSerializer(registry, '{"type": "record", "name": "A", "fields": [{"name": "n", "type": "int"}]}')
    with connect(addresses["server"]) as client:
        client.admin.topics.create("invoices", partitions=1)
    producer = Producer({"bootstrap.servers": addresses["kafka"]})
    for number, kind in product(range(2), ("paid", "not paid")):
        producer.produce("invoices", serialize({"n": number}, context), f"{kind} {number}", headers={"type": kind})
    assert producer.flush(patience_s) == 0

    page.goto(f"{path}/change/publish")
    page.get_by_role("textbox", name="key").fill("typed")
    page.get_by_role("combobox", name="schema").select_option("the topic's schema")
    page.get_by_role("textbox", name="message", exact=True).fill('{"n": 1}')
    page.get_by_role("textbox", name="properties").fill("type=not paid\nnote=<b>é</b>")
    page.get_by_role("button", name="Preview").click()
    page.get_by_text("with version 1 of its AVRO schema").wait_for()
    words = page.locator(".terminal code").inner_text()
    page.get_by_role("button", name="Publish message").click()
    page.get_by_text("was published to invoices").wait_for()
    run_shown_command(addresses["server"], words)
    consumer = kafka_consumer(addresses, "reader")
    consumer.assign([TopicPartition("invoices", 0, 4)])
    deserialize = AvroDeserializer(registry)
    found = [
        (one.key(), deserialize(one.value(), context), dict(one.headers())) for one in consumer.consume(2, patience_s)
    ]
    consumer.close()
    headers = {"published-by": b"console", "type": b"not paid", "note": "<b>é</b>".encode()}
    assert found == [(b"typed", {"n": 1}, headers)] * 2

    page.goto(f"{path}/messages")
    page.get_by_role("textbox", name="fields").fill("n=1")
    page.get_by_role("textbox", name="properties").fill('type="not paid"')
    with page.expect_navigation():
        page.keyboard.press("Enter")
    assert page.locator("td[data-column=key]").all_inner_texts() == ["typed", "typed", "not paid 1"]


def test_the_topics_of_an_incident_stay_expanded_when_the_page_changes(
    server: str, page, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = count()

    async def health(_self: object) -> ClusterHealth:
        incident = HealthIncident("bookies_down", f"Check {next(checks)}", "", "", (), (), ("a/b/c",), 1, None, ())
        return ClusterHealth(False, 1, 1, 0, 0, (), incidents=(incident,))

    monkeypatch.setattr(type(connect_async(server).admin.cluster), "health", health)
    monkeypatch.setattr("magnetar.console.routes.live.HEALTH_S", 0.0)
    web = ConsoleServer(server, 0, response_s=30.0)
    try:
        page.goto(web.start())
        page.get_by_text("Affected topics").click()
        page.get_by_text(page.locator(".incident h2").inner_text(), exact=True).wait_for(state="detached")
        assert page.get_by_role("link", name="a/b/c").is_visible()
        assert page.evaluate("document.activeElement.tagName") == "SUMMARY"
    finally:
        page.goto("about:blank")
        web.stop()


def test_the_backlog_of_a_kafka_group_includes_the_partitions_without_an_offset(addresses, client, page):
    client.admin.topics.create("visits", partitions=2)
    producer = Producer({"bootstrap.servers": addresses["kafka"]})
    for number in range(92):
        producer.produce("visits", b"x", partition=int(number >= 61))
    assert producer.flush(PATIENCE_MS / 1000) == 0
    consumer = kafka_consumer(addresses, "counter")
    consumer.commit(offsets=[TopicPartition("visits", 0, 40)], asynchronous=False)
    consumer.close()
    page.goto("/topics/public/default/visits/subscriptions/counter")
    wait_for_figure(page, "messages in backlog", "52")
    assert column(page, "lag") == ["21", "31"]


def test_an_unknown_address_has_the_navigation(page):
    page.expected_complaints.append("404")
    for path in ("/nowhere", f"{TOPIC}/change/nothing"):
        assert page.goto(path).status == 404
        assert page.get_by_role("heading").inner_text() == "Page not found"
        assert page.get_by_role("link", name="Storage").is_visible()


def test_the_library_is_served_with_its_licence(page):
    page.goto("/topics")
    script = page.locator("script[src*=idiomorph]").get_attribute("src")
    assert "Permission to use" in page.request.get(script.rpartition("/")[0] + "/LICENSE").text()
