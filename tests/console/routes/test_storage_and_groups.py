"""The pages of storage, rebalancing, consumer groups and schemas, for a real cluster."""

import asyncio
import re
from html import unescape
from pathlib import Path

import httpx
import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, Client, Schema
from magnetar.console.widgets.paging import ROWS_PER_PAGE
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.metadata.store import Delete
from testing.broker_world import PATIENCE_S, Cluster, eventually
from testing.console_text import change, main_text, text_of
from testing.console_world import fill, repairing
from testing.kafka_client import RawKafkaClient

SEGMENT_BYTES = 64 << 10


@pytest.fixture
async def broker(cluster: Cluster) -> Broker:
    return await cluster.start_broker(segment_bytes=SEGMENT_BYTES, kafka_listen="127.0.0.1:0")


def links_on(response: httpx.Response, part: str = "") -> list[str]:
    return [unescape(link) for link in re.findall(r'<a href="(/[^"]*)"', response.text) if part in link]


async def test_the_largest_topic_comes_first_even_without_a_subscription(
    browser: httpx.AsyncClient, client: Client
) -> None:
    await fill(client, "hoard", 3, SEGMENT_BYTES)
    await fill(client, "crumb", 1, 1)
    await client.admin.subscriptions.create("crumb", "s", start=EARLIEST)
    assert re.search(r"Largest topics topic stored share hoard 57\d\.\d KiB", await text_of(browser, "/storage"))
    assert re.search(r"hoard 19\d\.\d KiB", await text_of(browser, "/bookies/bookie1"))
    assert re.findall("hoard|crumb", await text_of(browser, "/topics", order="size")) == ["hoard", "crumb"]


async def test_every_link_leads_to_a_page_without_problems(browser: httpx.AsyncClient, client: Client) -> None:
    await fill(client, "orders", 2, SEGMENT_BYTES)
    await client.admin.subscriptions.create("orders", "billing", start=EARLIEST)
    await client.admin.topics.split("orders")
    paths = ["/"]
    for path in paths:
        response = await browser.get(path)
        assert "Problem" not in main_text(response), path
        paths += {link for link in links_on(response) if not re.search("/change/|/messages", link)} - set(paths)
    assert {"/bookies/bookie2", "/brokers/broker0", "/topics/public/default/orders/shards/1"} <= set(paths)
    assert f"segment_bytes {SEGMENT_BYTES}" in await text_of(browser, "/brokers/broker0")


@pytest.mark.parametrize(
    "path",
    [
        "/bookies/",
        "/brokers/",
        "/rebalancing/",
        "/topics/a/b/c/shards/",
        "/schemas/subject?name=",
        "/groups?q=",
        "/access?q=",
    ],
)
async def test_unknown_names_are_escaped_and_cause_no_internal_error(browser: httpx.AsyncClient, path: str) -> None:
    response = await browser.get(f'{path}"><img src=x>%00')
    assert "internal error" not in main_text(response)
    assert "<img" not in response.text


@pytest.mark.slow
async def test_a_rebalance_shows_its_plan_and_its_moves(
    browser: httpx.AsyncClient, client: Client, cluster: Cluster
) -> None:
    await fill(client, "orders", 16, SEGMENT_BYTES)
    await cluster.start_bookie("bookie3")
    planned, _ = await change(browser, "/cluster/change/rebalance", throttle="1kB/s")
    assert re.search(r"bookie3 0 B ([\d.]+ KiB) \+\1", planned)
    rebalance = client.admin.rebalance
    name = (await rebalance.status()).operation
    [path] = links_on(await browser.get("/storage"), "/rebalancing/")
    assert await rebalance.moves(name, active=True) == ()
    async with repairing(cluster), asyncio.timeout(PATIENCE_S):
        while not await rebalance.moves(name, active=True):
            pass
    first, *_ = await rebalance.moves(name, active=True)
    page = await text_of(browser, path)
    assert f"Moves in progress segment source target size {first.ledger} {first.source} bookie3 " in page
    assert "throttle 1.0 kB/s" in page
    await change(browser, f"{path}/change/throttle", throttle="2MB/s")
    assert (await rebalance.status()).throttle == 2_000_000


@pytest.mark.slow
async def test_archived_messages_are_drawn_counted_and_readable(
    browser: httpx.AsyncClient, client: Client, broker: Broker, tmp_path: Path
) -> None:
    topic = "/topics/public/default/orders"
    await fill(client, "orders", 4, SEGMENT_BYTES)
    await client.admin.tier.set((tmp_path / "archive").as_uri())
    assert "archive after never default" in await text_of(browser, f"{topic}/change/policy")
    _, done = await change(browser, f"{topic}/change/policy", offload_after="0", local_retention="0")
    assert "archive after at once topic" in done
    await client.admin.tier.offload("orders", wait=True)
    async with asyncio.timeout(PATIENCE_S):
        while any(one.messages for one in (await client.admin.topics.describe("orders")).shards[0].segments):
            await broker.served.trim()
    page = await text_of(browser, topic)
    assert "messages stored 4 size before replication 256." in page
    assert "only in the archive: 256." in page
    assert "bookies 0 B - archive 256." in page
    assert "/archive active 256." in await text_of(browser, "/storage")
    assert len(links_on(await browser.get(f"{topic}/messages"), "/messages/1:")) == 4


async def test_kafka_groups_of_any_name_are_listed_and_have_a_page(
    browser: httpx.AsyncClient, client: Client, broker: Broker
) -> None:
    names = sorted(["..", "a/b:c", "a#b?c&d=%2F +", "<img src=x>", "billing"])
    await client.admin.topics.create("orders", partitions=1)
    await fill(client, "orders", 10, 1)
    async with RawKafkaClient(f"127.0.0.1:{broker.protocols[0].port}") as kafka:
        for offset, name in enumerate(names):
            await kafka.ask(ApiKey.FIND_COORDINATOR, key=name)
            topics = [
                {
                    "name": "orders",
                    "partitions": [{"partition_index": 0, "committed_offset": offset, "committed_metadata": ""}],
                }
            ]
            await kafka.ask(
                ApiKey.OFFSET_COMMIT, group_id=name, member_id="", generation_id_or_member_epoch=-1, topics=topics
            )
    listing = await browser.get("/groups")
    for offset, (name, link) in enumerate(zip(names, links_on(listing, "/subscriptions"), strict=True)):
        assert f"{name} orders kafka 0 {10 - offset}" in unescape(main_text(listing))
        page = unescape(await text_of(browser, link))
        assert page.startswith(
            f"{name} Kafka consumer group of orders Reset offsets messages in backlog {10 - offset} "
        )
        assert f"client 0 1 {offset} 10 {10 - offset} " in page


async def test_many_subscriptions_are_split_into_pages(browser: httpx.AsyncClient, client: Client) -> None:
    await client.admin.topics.create("orders")
    for number in range(ROWS_PER_PAGE + 2):
        await client.admin.subscriptions.create("orders", f"s{number:02}")
    for query, rows in (("", ROWS_PER_PAGE), ("page=2", 2), ("page=999999999", 2), ("page=-1&q=S1", 10)):
        assert len(links_on(await browser.get(f"/groups?{query}"), "/subscriptions/")) == rows


async def test_every_version_of_a_schema_is_shown(browser: httpx.AsyncClient, client: Client) -> None:
    for kind in ("int", "long"):
        text = f'{{"type": "record", "name": "A", "doc": "<img>", "fields": [{{"name": "n", "type": "{kind}"}}]}}'
        await client.admin.schemas.register("shop/eu/orders-value", Schema.avro(text))
    listing = await browser.get("/schemas")
    assert "shop/eu/orders-value AVRO 2 2" in main_text(listing)
    newest = await browser.get(*links_on(listing, "/subject"))
    assert '"type": "long"' in unescape(main_text(newest))
    assert "<img" not in newest.text
    assert '"type": "int"' in unescape(await text_of(browser, *links_on(newest, "version=")))


async def test_a_rebalance_of_brokers_shows_the_shards_that_move(
    browser: httpx.AsyncClient, client: Client, cluster: Cluster, broker: Broker
) -> None:
    await client.admin.topics.create("orders", shards=6)
    await fill(client, "orders", 40, 1)
    await cluster.start_broker("broker1")
    await eventually(lambda: len(broker.view.brokers()) == 2)
    planned, _ = await change(browser, "/cluster/change/rebalance", goal="brokers")
    assert "Load per broker" in planned
    page = await text_of(browser, *links_on(await browser.get("/storage"), "/rebalancing/"))
    assert re.search(r"Progress per broker .* All moves shard source target .* \d broker0 broker1 ", page)


async def test_an_upgraded_cluster_shows_how_to_turn_automatic_balancing_on(
    browser: httpx.AsyncClient, client: Client, cluster: Cluster
) -> None:
    await cluster.store.txn([], [Delete(cluster.keyspace.balancing())])
    page = await text_of(browser, "/storage")
    assert "off unknown auto" in page
    assert "magnetar rebalance auto --on" in page
    assert "magnetar rebalance auto --on" in str((await client.admin.cluster.health()).notices)
    await client.admin.rebalance.auto(enabled=False)
    assert "rebalance auto" not in str((await client.admin.cluster.health()).notices)
