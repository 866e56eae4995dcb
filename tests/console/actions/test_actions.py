"""Changes that are made on pages, for a real cluster: first the dry run, then the change, once."""

import asyncio
import re
from datetime import timedelta
from html import unescape

import httpx
import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, LATEST, Client, DeadLetter, KafkaAcl
from magnetar.console.app import create_app
from magnetar.console.data.query_cache import QueryCache
from magnetar.console.http.permissions import Permissions
from testing.broker_world import Cluster
from testing.console_text import HERE, change, forms_of, main_text, text_of

TOPIC = "/topics/public/default/orders"
MAILER = f"{TOPIC}/subscriptions/mailer"


async def publish(client: Client, count: int) -> None:
    async with client.producer("orders") as producer:
        await producer.send_many([b"%d" % number for number in range(count)])


async def waiting(client: Client) -> int:
    return (await client.admin.subscriptions.describe("orders", "mailer")).backlog_messages


async def test_a_subscription_is_moved_skipped_and_deleted(browser: httpx.AsyncClient, client: Client) -> None:
    await publish(client, 7)
    await client.admin.subscriptions.create("orders", "mailer", start="latest")
    planned, done = await change(browser, f"{MAILER}/change/move", to="earliest")
    assert "mailer would be moved to earliest. " in planned
    assert "1 7 0 7 messages to redeliver" in planned
    assert "mailer was moved to earliest." in done
    planned, done = await change(browser, f"{MAILER}/change/skip", count="3")
    assert "mailer would skip 3 messages" in planned
    assert "mailer has skipped 3 messages" in done
    assert await waiting(client) == 4
    assert "1 message to redeliver" in (await change(browser, f"{MAILER}/change/move", to="1:2"))[0]
    assert "5 messages skipped" in (await change(browser, f"{MAILER}/change/move", to="latest"))[0]
    planned, done = await change(browser, f"{MAILER}/change/delete")
    assert "Type mailer to confirm the deletion" in done
    assert len(await client.admin.subscriptions.list("orders")) == 1
    planned, done = await change(browser, f"{MAILER}/change/delete", typed="mailer")
    assert "mailer was deleted" in done
    assert await client.admin.subscriptions.list("orders") == []


async def test_a_filter_is_shown_and_replaced_with_a_warning_if_it_matches_less(
    browser: httpx.AsyncClient, client: Client
) -> None:
    await client.admin.topics.create("orders")
    await client.admin.subscriptions.create("orders", "mailer", where={"type": "paid"})
    assert "with the filter" in main_text(await browser.get(MAILER))
    for where, stored, drops in (("type=paid\r\ntype=<b>", ("<b>", "paid"), False), ("type=paid", ("paid",), True)):
        planned, done = await change(browser, f"{MAILER}/change/filter", where=where)
        assert ("are dropped" in planned, "--allow-drop" in planned, "has changed" in done) == (drops, drops, True)
        assert (await client.admin.subscriptions.describe("orders", "mailer")).where == {"type": stored}
    assert "--remove" in (await change(browser, f"{MAILER}/change/filter", where=""))[0]
    assert (await client.admin.subscriptions.describe("orders", "mailer")).where is None


async def test_a_change_does_what_its_preview_showed(browser: httpx.AsyncClient, client: Client) -> None:
    """Others use the topic while a person reads the preview."""
    await client.admin.topics.create("orders", shards=2)
    path = f"{TOPIC}/change/split"
    for key in ("", "user-1"):
        form = forms_of(await browser.get(path))[0]
        planned = await browser.post(path, data={**form, "key": key}, headers=HERE)
        [shard] = re.findall(r"before (\d+)", main_text(planned))
        assert forms_of(planned)[-1]["shard"] == shard
        assert f"topics split orders --shard {shard} " in main_text(planned)
        assert "The split is complete. Producers paused" in main_text(
            await browser.post(path, data=forms_of(planned)[-1], headers=HERE)
        )
    await client.admin.subscriptions.create("orders", "mailer", start=EARLIEST)
    await publish(client, 5)
    path = f"{MAILER}/change/skip"
    planned = await browser.post(path, data={**forms_of(await browser.get(path))[0], "count": "2"}, headers=HERE)
    assert await client.admin.subscriptions.skip("orders", "mailer", count=2) == 2
    late = await browser.post(path, data=forms_of(planned)[-1], headers=HERE)
    assert "mailer has skipped 0 messages" in main_text(late)
    assert await waiting(client) == 3


async def test_a_test_message_names_who_gets_it_and_creates_no_topic(
    browser: httpx.AsyncClient, client: Client
) -> None:
    assert "does not exist" in (await change(browser, f"{TOPIC}/change/publish", payload="x"))[0]
    await client.admin.topics.create("orders")
    await client.admin.subscriptions.create("orders", "mailer")
    form = await browser.get(f"{TOPIC}/change/publish")
    assert "connected consumers mailer 0" in main_text(form)
    assert len(forms_of(form)) == 1, "a button under a preview without the text would publish an empty message"
    planned, done = await change(browser, f"{TOPIC}/change/publish", payload="a\r\n<b>&\u202e", key="k")
    assert "receive the message subscription connected consumers mailer 0" in planned
    assert "was published to orders" in done
    async with client.reader("orders", stop=LATEST) as reader:
        [message] = [message async for message in reader]
    assert (message.payload.decode(), message.key) == ("a\n<b>&\u202e", "k")
    assert message.properties == {"published-by": "console"}
    assert await client.admin.topics.list() == ["public/default/orders"]


async def test_shards_are_split_and_merged_and_a_policy_is_set(browser: httpx.AsyncClient, client: Client) -> None:
    await client.admin.topics.create("orders")
    planned, done = await change(browser, f"{TOPIC}/change/split", parts="2")
    assert "before 1 0 to 65535" in planned
    assert "The split is complete. Producers paused for" in done
    shards = [str(one.shard) for one in (await client.admin.topics.describe("orders")).shards if one.state == "OPEN"]
    assert len(shards) == 2
    await change(browser, f"{TOPIC}/change/merge", shards=" ".join(shards))
    assert len([one for one in (await client.admin.topics.describe("orders")).shards if one.state == "OPEN"]) == 1
    assert "at least two adjacent shards" in (await change(browser, f"{TOPIC}/change/merge", shards="1"))[0]
    planned, done = await change(browser, f"{TOPIC}/change/policy", retention="36h", split_above="16MB/s")
    assert "retention time 36h topic" in planned
    assert (await client.admin.topics.policy("orders")).retention.total_seconds() == 36 * 3600
    assert "&#39;soon&#39; is not a period" in (await change(browser, f"{TOPIC}/change/policy", ttl="soon"))[0]


async def test_compaction_is_turned_on_and_its_progress_is_shown(browser: httpx.AsyncClient, client: Client) -> None:
    await client.admin.topics.create("orders")
    planned, _ = await change(browser, f"{TOPIC}/change/policy", cleanup="compact", compaction_ratio="0")
    assert "cleanup compact topic" in planned
    assert "compaction ratio 0 topic" in planned
    assert "from 0 to 1" in (await change(browser, f"{TOPIC}/change/policy", compaction_ratio="half"))[0]
    async with client.producer("orders") as producer:
        tombstone = await producer.delete("a")
    await client.admin.topics.compact("orders", wait=True)
    assert "compacted to" in (await browser.get(TOPIC)).text
    assert "a tombstone" in (await browser.get(f"/messages/{tombstone}")).text


async def test_dead_letters_are_published_again(browser: httpx.AsyncClient, client: Client) -> None:
    await publish(client, 1)
    letter = DeadLetter(after=1)
    async with client.queue_consumer("orders", subscription="mailer", start=EARLIEST, dead_letter=letter) as queue:
        await queue.nack(await queue.receive())
    [dead] = [name for name in await client.admin.topics.list() if name.endswith(".dead")]
    assert "Republish dead letters" in (await browser.get(f"/topics/{dead}")).text
    planned, done = await change(browser, f"/topics/{dead}/change/redrive", count="5", reason="nacked")
    assert "--reason nacked" in planned
    assert "1 dead letter would be republished" in planned
    assert "orders mailer 1" in done
    assert await waiting(client) == 1


async def test_servers_are_drained_and_load_is_spread(
    browser: httpx.AsyncClient, client: Client, cluster: Cluster
) -> None:
    assert "no other broker" in (await text_of(browser, "/brokers/broker0/change/drain")).lower()
    await cluster.start_broker("broker1")
    planned, done = await change(browser, "/brokers/broker1/change/drain")
    assert "broker1 would hand off 0 shards" in planned
    assert "broker1 will hand off 0 shards" in done
    assert "Stop draining" in (await browser.get("/brokers")).text
    await change(browser, "/brokers/broker1/change/undrain")
    assert {one.state for one in await client.admin.brokers.list()} == {"SERVING"}
    assert "The plan is empty" in (await change(browser, "/cluster/change/rebalance", goal="bytes"))[0]
    assert ">Rebalance</a>" in (await browser.get("/storage")).text


async def test_a_bookie_is_cordoned_on_its_page(browser, client):
    name = (await client.admin.bookies.list())[0].id
    assert ">Cordon</a>" in (await browser.get(f"/bookies/{name}")).text
    planned, _ = await change(browser, f"/bookies/{name}/change/cordon")
    assert "cordoned bookies still receive data" in planned
    assert "cordoned" in await text_of(browser, "/storage")
    assert ">Uncordon</a>" in (await browser.get(f"/bookies/{name}")).text
    await change(browser, f"/bookies/{name}/change/uncordon")
    assert not any(one.cordoned for one in await client.admin.bookies.list())


async def test_a_change_counts_once(browser: httpx.AsyncClient, client: Client) -> None:
    await publish(client, 5)
    await client.admin.subscriptions.create("orders", "mailer", start=EARLIEST)
    path = f"{MAILER}/change/skip"
    page = await browser.post(path, data={**forms_of(await browser.get(path))[0], "count": "1"}, headers=HERE)
    for expected in ("mailer has skipped 1 message", "the change was applied only once"):
        assert expected in main_text(await browser.post(path, data=forms_of(page)[-1], headers=HERE))
    assert await waiting(client) == 4


async def test_a_second_click_shows_whether_the_first_one_was_successful(
    browser: httpx.AsyncClient, client: Client
) -> None:
    """A browser shows the answer to the last click alone."""
    await client.admin.topics.create("orders")
    path = f"{TOPIC}/change/delete"
    confirm = {**forms_of(await browser.get(path))[-1], "typed": "orders"}
    await client.admin.topics.delete("orders")
    clicks = await asyncio.gather(*(browser.post(path, data=confirm, headers=HERE) for _ in range(2)))
    assert ["does not exist" in main_text(page) for page in clicks] == [True, True]
    assert not any("only once" in main_text(page) for page in clicks)


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
        {"Origin": "http://127.0.0.1:7640", "Sec-Fetch-Site": "cross-site"},
        {"Origin": "http://127.0.0.1:1", "Sec-Fetch-Site": "same-origin"},
    ],
    ids=str,
)
async def test_other_sites_change_nothing(browser: httpx.AsyncClient, client: Client, headers: dict[str, str]) -> None:
    await client.admin.topics.create("orders")
    path = f"{TOPIC}/change/delete"
    confirm = {**forms_of(await browser.get(path))[-1], "typed": "orders"}
    assert (await browser.post(path, data=confirm, headers=headers)).status_code == 403
    stolen = {**confirm, "token": "x"}
    assert "The form has expired" in main_text(await browser.post(path, data=stolen, headers=HERE))
    assert await client.admin.topics.list() == ["public/default/orders"]


async def test_a_console_that_only_looks_has_no_changes(client: Client, broker: Broker) -> None:
    await client.admin.topics.create("orders")
    transport = httpx.ASGITransport(create_app(client, QueryCache(30.0), Permissions(changes=False)))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as browser:
        for path in (TOPIC, "/brokers", "/storage"):
            assert "/change/" not in (await browser.get(path)).text
        assert (await browser.get(f"{TOPIC}/change/delete")).status_code == 404
        assert (await browser.post(f"{TOPIC}/change/delete", headers=HERE)).status_code == 404
        assert (await browser.get("/access")).status_code == 404


async def test_a_topic_is_created_and_gets_a_quota_and_replicas(browser: httpx.AsyncClient, client: Client) -> None:
    path = "/topics/change/create"
    assert path in (await browser.get("/topics")).text
    for values in ({"name": ""}, {"name": "a b"}, {"name": "a", "count": "0"}, {"name": "a", "count": "65"}):
        assert "Problem" in (await change(browser, path, **values))[0]
    planned, done = await change(browser, path, name="orders", layout="partitions", count="3")
    assert "magnetar topics create orders --partitions 3" in planned
    assert "orders was created with 3 partitions" in done
    assert await client.admin.topics.list() == ["public/default/orders"]
    assert len((await client.admin.topics.describe("orders")).partitions) == 3
    await change(browser, f"{TOPIC}/change/policy", quota_bytes="1GB", quota_action="drop-oldest", replicas="2/2/2")
    policy = await client.admin.topics.policy("orders")
    assert (policy.quota_bytes, policy.quota_action, policy.replicas) == (10**9, "drop-oldest", "2/2/2")


async def test_grants_and_tokens_are_listed_and_revoked(browser: httpx.AsyncClient, client: Client) -> None:
    access = client.admin.access
    token = await access.tokens.create("ann", expires=timedelta(days=1))
    await access.grant("token:ann", "shop/us/*", "consume")
    await change(browser, "/access/change/grant", principal="token:ann", actions="produce, consume", topics="shop/eu/*")
    await access.mode("observe")
    await access.kafka_acls.create(KafkaAcl("token:ann", "read", "group", "<b>", prefixed=True))
    page = await browser.get("/access")
    assert "token:ann read group" in main_text(page)
    assert "&lt;b&gt;" in page.text
    assert "token:ann produce, consume shop/eu/*" in main_text(page)
    assert (token.id in page.text, token.secret in page.text) == (True, False)
    assert "fill in" in (await change(browser, "/access/change/revoke", principal="token:ann"))[0]
    [link] = map(unescape, re.findall(r'href="([^"]*%2Feu[^"]*)">', page.text))
    assert forms_of(await browser.get(link, headers={"Sec-Fetch-Site": "none"}))[0]["principal"] == ""
    await change(browser, link, **forms_of(await browser.get(link, headers=HERE))[0])
    assert [one.topics for one in await access.list()] == ["shop/us/*"]
    await change(browser, f"/access/tokens/{token.id}/change/revoke", typed=token.id)
    assert await access.tokens.list() == []


async def test_a_revocation_that_bookies_have_not_copied_shows_its_warning(
    browser: httpx.AsyncClient, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def not_copied(_store: object) -> str:
        return "too few bookies have copied it"

    token = await client.admin.access.tokens.create("ann", expires=timedelta(days=1))
    await client.admin.access.grant("token:ann", "shop/*/*", "consume")
    monkeypatch.setattr("magnetar.broker.admin.access.access_warning", not_copied)
    grant = {"principal": "token:ann", "actions": "consume", "topics": "shop/*/*"}
    for path, values in (("change/revoke", grant), (f"tokens/{token.id}/change/revoke", {"typed": token.id})):
        planned, done = await change(browser, f"/access/{path}", **values)
        assert ("too few bookies" in planned, "too few bookies" in done) == (False, True)
