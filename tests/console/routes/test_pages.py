"""The pages of the console, for a real cluster."""

import asyncio
import re

import httpx
import pytest

from magnetar.bookie.storage.disk_forecast import DiskForecast
from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, Client, ConsumerDescription, SubscriptionDescription
from magnetar.console.app import create_app
from magnetar.console.data.history import TrafficHistory
from magnetar.console.data.history_clock import now_s
from magnetar.console.data.query_cache import QueryCache
from testing.broker_world import PATIENCE_S, Cluster, eventually
from testing.console_text import text_of


async def publish(client: Client, topic: str, count: int) -> None:
    async with client.producer(topic) as producer:
        for number in range(count):
            await producer.send(b"%d" % number)


async def test_the_first_page_says_how_the_cluster_is(browser: httpx.AsyncClient, client: Client) -> None:
    await client.admin.topics.create("orders")
    page = await text_of(browser, "/")
    assert page.startswith(
        "Cluster All data is fully replicated, and all shards are available in 0 B/s out 0 B/s topics 1"
    )
    assert "broker0 serving" in page
    assert [f"bookie{number} writable" in page for number in range(3)] == [True] * 3


async def test_problems_come_first_with_commands_to_copy(
    browser: httpx.AsyncClient, client: Client, cluster: Cluster
) -> None:
    await publish(client, "orders", 1)
    await client.admin.cluster.repair(enabled=False)
    await cluster.bookies["bookie2"].stop()
    async with asyncio.timeout(PATIENCE_S):
        while not (await client.admin.cluster.health()).problems:
            pass
    response = (await browser.get("/")).text
    assert response.index("<strong>Problem</strong>") < response.index("Brokers</h2>")
    assert response.index("Bookie bookie2 is down.") < response.index("Storage</h2>") < response.index("Busiest")
    assert ">magnetar cluster repair --on</code>" in response


async def test_a_disk_that_fills_comes_first_with_what_keeps_its_space(
    browser: httpx.AsyncClient, client: Client, cluster: Cluster, broker: Broker
) -> None:
    await client.admin.topics.create("orders")
    await client.admin.subscriptions.create("orders", "billing", start=EARLIEST)
    await publish(client, "orders", 7)
    await broker.lag_task.measure()
    bookie = cluster.bookies["bookie1"]
    bookie._forecast, left = DiskForecast(), bookie._disk.left_bytes
    for minute in range(20):
        bookie._forecast.add(60.0 * minute, left - minute * left // 300)
    await bookie._report()
    page = await text_of(browser, "/")
    assert page.startswith("Cluster 1 problem Problem the disk of bookie bookie1 will be full in about 5 h at")
    assert "Details Notice Subscription orders / billing retains " in page
    assert re.search(r"bookie1 writable \d+ % [\d.]+ \w+ 5 h ", page)
    bookies = {one.id: one.disk_full_in_s for one in await client.admin.bookies.list()}
    assert (bookies["bookie0"], round((bookies["bookie1"] or 0) / 3600)) == (None, 5)


async def test_topics_and_their_subscriptions_are_shown_and_no_idle_shard_is_opened(
    browser: httpx.AsyncClient, client: Client, broker: Broker
) -> None:
    await client.admin.topics.create("orders", shards=2)
    await client.admin.subscriptions.create("orders", "billing", type="queue", start=EARLIEST)
    await publish(client, "orders", 7)
    await eventually(lambda: not any(shard.in_use for shard in broker.served))
    await broker.idle_shards.close_unused(0.0, lambda _: False)
    assert len(broker.served) == 0
    assert re.search(r"1 topic .* orders .* \d+ B 2 1 billing 7 ", await text_of(browser, "/topics"))
    assert "billing queue 0 7" in await text_of(browser, "/topics/public/default/orders")
    page = await text_of(browser, "/topics/public/default/orders/subscriptions/billing")
    assert "Queue subscription of orders" in page
    assert "messages in backlog 7" in page
    assert "No consumer is connected to take 7 messages. Start a consumer" in page
    assert len(broker.served) == 0


async def test_servers_have_pages(browser: httpx.AsyncClient) -> None:
    assert "broker0 serving 0 127.0.0.1:" in await text_of(browser, "/brokers")
    page = await text_of(browser, "/storage")
    assert "3 bookies (storage nodes) with" in page
    assert "Repair No repairs are pending." in page


async def test_looking_for_a_topic_creates_none(browser: httpx.AsyncClient, client: Client) -> None:
    assert "does not exist" in await text_of(browser, "/topics/public/default/orders")
    assert "There are no topics yet." in await text_of(browser, "/topics")
    assert await client.admin.topics.list() == []


@pytest.mark.parametrize("hostile", ["<script>alert(1)</script>", '"><img src=x>', "\u202egnp.exe", "a\rdata: b"])
async def test_text_of_users_stays_text(browser: httpx.AsyncClient, hostile: str) -> None:
    for path in ("/topics", "/topics/a/b/c/subscriptions/x"):
        response = (await browser.get(path, params={"q": hostile})).text
        assert hostile not in response
        assert "<img" not in response
    name = hostile.replace("/", "").replace("\r", "%0D")
    assert hostile not in (await browser.get(f"/topics/a/b/{name}")).text


@pytest.mark.parametrize("host", ["evil.example", "evil.example:7640", "127.0.0.1.evil.example", "", "10.0.0.1:7640"])
async def test_only_names_of_this_machine_are_answered(browser: httpx.AsyncClient, host: str) -> None:
    """Else a web page whose name resolves to 127.0.0.1 could read the cluster."""
    response = await browser.get("/", headers={"Host": host})
    assert response.status_code == 421
    assert "magnetar" not in response.text.lower()


async def test_other_sites_link_to_pages_and_load_none_as_images(browser: httpx.AsyncClient) -> None:
    """Each page of a message reads one, and they could load thousands."""
    for wanted, code in (("image", 403), ("iframe", 403), ("empty", 403), ("document", 200)):
        headers = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": wanted}
        assert (await browser.get("/messages/7:1", headers=headers)).status_code == code


async def test_every_answer_forbids_foreign_scripts_and_frames(browser: httpx.AsyncClient) -> None:
    for path, code in (("/", 200), ("/static/console.js", 200), ("/static/../app.py", 404), ("/none", 404)):
        response = await browser.get(path)
        assert response.status_code == code
        assert "default-src 'none'; frame-ancestors 'none'" in response.headers["content-security-policy"]
        assert response.headers["cache-control"] == "no-store"
    assert (await browser.post("/")).status_code == 405


@pytest.mark.slow
async def test_traffic_and_what_keeps_the_space_are_shown_with_their_past(client: Client, broker: Broker) -> None:
    responses, history = QueryCache(PATIENCE_S), TrafficHistory()
    transport = httpx.ASGITransport(create_app(client, responses, history=history))
    await client.admin.topics.create("orders")
    await client.admin.subscriptions.create("orders", "billing", start=EARLIEST)
    async with client.producer("orders") as producer, asyncio.timeout(PATIENCE_S):
        while not (await client.admin.cluster.traffic()).topics:
            await producer.send(b"x" * 1000)
    await client.admin.topics.create("public/pipelines/sums")
    await client.admin.subscriptions.create("public/pipelines/sums", "state", start=EARLIEST)
    async with client.producer("public/pipelines/sums") as producer:
        await producer.send(b"x")
    await broker.lag_task.measure()
    assert "state" in [one.subscription for one in (await client.admin.cluster.traffic()).behind]
    now = now_s()
    for ago_s in (20, 10, 0):
        history.add(now - ago_s, await client.admin.cluster.traffic())
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as browser:
        for path in ("/", "/topics/public/default/orders", "/topics/public/default/orders/subscriptions/billing"):
            assert "<path class=" in (await browser.get(path)).text, path
        assert re.search(
            r"Busiest topics .* orders [\d,]+ .* Largest backlogs .* orders / billing [\d,]+ ",
            await text_of(browser, "/"),
        )
        assert "sums / state" not in await text_of(browser, "/")
        assert re.search(
            r"retained by subscriptions .* orders / billing [\d,]+\.\d [KM]iB", await text_of(browser, "/storage")
        )
    await responses.close()


@pytest.mark.parametrize("hostile", ["<script>alert(1)</script>", "$(reboot)", "\u202egnp.exe", "a\rdata: b"])
async def test_names_of_clients_stay_text(client: Client, hostile: str) -> None:
    """Brokers show what a client calls itself."""
    consumer = ConsumerDescription(hostile, 1, True, 0, 0, 0, hostile)
    described = SubscriptionDescription("s", "queue", 0, 0, 0.0, (), (consumer,), ())

    async def response() -> SubscriptionDescription:
        return described

    responses = QueryCache(PATIENCE_S)
    await responses.get(("subscription", "a/b/c", "s"), response, every_s=3600.0)
    transport = httpx.ASGITransport(create_app(client, responses))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as browser:
        shown = (await browser.get("/topics/a/b/c/subscriptions/s")).text
    await responses.close()
    assert '<td data-column="consumer"' in shown
    assert hostile not in shown or hostile == "$(reboot)"
    assert hostile not in " ".join(re.findall(r"<code>(.*?)</code>", shown))
