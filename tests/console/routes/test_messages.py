"""Pages that read messages, for a real cluster."""

import asyncio
import base64
import csv
import json
import re
from html import unescape

import httpx
import pytest

from magnetar.client import EARLIEST, Client, MessageId, Schema
from magnetar.console.app import create_app
from magnetar.console.data import search_task
from magnetar.console.data.downloads import DOWNLOADS_AT_ONCE
from magnetar.console.data.query_cache import SEARCHES_AT_ONCE, QueryCache
from magnetar.console.http.permissions import Permissions
from testing.console_text import text_of

MESSAGES = "/topics/public/default/orders/messages"
AVRO = '{"type": "record", "name": "Order", "fields": [{"name": "amount", "type": "int"}]}'
HOSTILE = ("<script>alert(1)</script>", "$(reboot)", "\u202egnp.exe", 'a"><img src=x onerror=alert(1)>', "a\rdata: b")


async def publish(client: Client, count: int, keys: int = 10) -> list[MessageId]:
    async with client.producer("orders") as producer:
        payloads = [b'{"order": %d}' % number for number in range(count)]
        return list(await producer.send_many(payloads, [f"user-{number % keys}" for number in range(count)]))


def ids_on(response: httpx.Response) -> list[str]:
    return re.findall(r'href="/messages/(\d+:\d+)"', response.text)


async def test_the_newest_messages_come_first_and_the_search_goes_on(
    browser: httpx.AsyncClient, client: Client
) -> None:
    await client.admin.topics.create("orders", shards=2)
    sent = {str(id) for id in await publish(client, 120)}
    seen: list[str] = []
    path = MESSAGES
    for _ in range(3):
        response = await browser.get(path)
        assert "of 120 messages in 2 shards" in response.text
        seen += ids_on(response)
        further = re.search(r'href="([^"]+)">Search older', response.text)
        path = "" if further is None else further[1].replace("&amp;", "&")
    assert path == ""
    assert (len(seen), set(seen)) == (120, sent)
    assert await client.admin.subscriptions.list("orders") == []


async def test_a_search_forwards_goes_on_in_shards_that_were_split_since(
    browser: httpx.AsyncClient, client: Client
) -> None:
    await client.admin.topics.create("orders")
    sent = await publish(client, 60)
    response = await browser.get(MESSAGES, params={"from": "earliest"})
    await client.admin.topics.split("orders")
    sent += await publish(client, 20)
    further = re.search(r'href="([^"]+)">Search newer', response.text)
    assert further is not None
    newer = await browser.get(further[1].replace("&amp;", "&"))
    assert sorted(ids_on(response) + ids_on(newer)) == sorted(map(str, sent))


@pytest.mark.slow
async def test_a_download_has_what_the_search_finds_whole(browser: httpx.AsyncClient, client: Client) -> None:
    await client.admin.topics.create("orders", shards=2)
    ids = await publish(client, 120)
    async with client.producer("orders") as producer:
        large = await producer.send(b"\xff" * 9_000, key="large")
    link = re.search(r'href="([^"]+)">Download', (await browser.get(MESSAGES)).text)
    assert link is not None
    response = await browser.get(link[1].replace("&amp;", "&"))
    lines = [json.loads(line) for line in response.text.splitlines()]
    assert {line["id"] for line in lines} == {str(id) for id in (*ids, large)}
    [found] = [line for line in lines if line["key"] == "large"]
    assert base64.b64decode(found["payload_base64"]) == b"\xff" * 9_000
    assert 'filename="orders.jsonl"' in response.headers["content-disposition"]
    response = await browser.get(f"{MESSAGES}/download", params={"from": "earliest", "key": "user-3"})
    assert [json.loads(line)["key"] for line in response.text.splitlines()] == ["user-3"] * 12
    elsewhere = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}
    assert (await browser.get(f"{MESSAGES}/download", headers=elsewhere)).status_code == 404
    assert (await browser.get(f"{MESSAGES}/download", params={"from": "soon"})).status_code == 503


async def test_messages_are_shown_as_their_schemas_have_them(browser: httpx.AsyncClient, client: Client) -> None:
    """Also if the cluster does not have the schema, and a person pastes it."""
    await client.admin.topics.create("orders")
    async with client.producer("orders", schema=Schema.avro(AVRO)) as producer:
        id = await producer.send({"amount": 7})
    async with client.producer("orders") as producer:
        foreign = await producer.send(b"\x00\x00\x00\x00\x63\x0e")
        broken = await producer.send(b"\x00\xff")
    assert "{&#34;amount&#34;: 7}" in await text_of(browser, MESSAGES)
    page = await text_of(browser, f"/messages/{id}")
    assert "decoded with its schema" in page
    assert "{ &#34;amount&#34;: 7 }" in page
    [line] = (
        await browser.get(f"{MESSAGES}/download", params={"from": str(id), "contains": "\x0e"})
    ).text.splitlines()[:1]
    assert json.loads(line)["value"] == {"amount": 7}
    assert "not UTF-8" in await text_of(browser, f"/messages/{broken}")
    assert "Avro schema" in await text_of(browser, f"/messages/{foreign}")
    assert "{ &#34;amount&#34;: 7 }" in await text_of(browser, f"/messages/{foreign}", avro=AVRO)
    for wrong in ("{", '"int', '{"type": "array", "items": "null"}'):
        assert "Problem" in await text_of(browser, f"/messages/{broken}", avro=wrong)


async def test_a_search_by_key_text_place_or_time(browser: httpx.AsyncClient, client: Client) -> None:
    await client.admin.topics.create("orders", shards=2)
    ids = await publish(client, 40)
    by_key = await text_of(browser, MESSAGES, key="user-3", contains=": 23")
    assert "in 1 shard," in by_key
    assert re.findall(r"\{&#34;order&#34;: (\d+)\}", by_key) == ["23"]
    begun = ids[30]
    response = await browser.get(MESSAGES, params={"from": str(begun)})
    assert ids_on(response) == [str(id) for id in ids[30:] if id.shard == begun.shard]
    assert len(
        ids_on(await browser.get(MESSAGES, params={"from": "2020-01-01 10:00", "shard": str(begun.shard)}))
    ) == sum(id.shard == begun.shard for id in ids)
    assert "There are no messages in this range." in await text_of(browser, MESSAGES, **{"from": "2100-01-01"})
    assert "No message matches." in await text_of(browser, MESSAGES, contains="nothing")
    for text in ("noon", "1767010212345"):  # Python takes these milliseconds for a day in 1767.
        assert "is not a position: use latest" in await text_of(browser, MESSAGES, **{"from": text})
    assert "has no shard 999" in await text_of(browser, MESSAGES, **{"from": "999:1"})
    assert "does not exist" in await text_of(browser, "/topics/a/b/c/messages")
    assert await client.admin.topics.list() == ["public/default/orders"]


async def test_a_search_by_fields_and_properties_continues_after_its_limit(
    browser: httpx.AsyncClient, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search_task, "MESSAGES_MAX", 50)
    async with client.producer("orders") as producer:
        payloads = [b'{"user": {"id": %d}}' % (number % 3) for number in range(120)]
        ids = await producer.send_many(payloads, properties=[{"type": str(number % 5)} for number in range(120)])
        await producer.send(b"not JSON", properties={"type": "0"})
    query = {"fields": "user.id=1", "properties": "type=0 type=4"}
    pages = [await browser.get(MESSAGES, params=query)]
    while link := re.search(r'href="([^"]*)">Search older', pages[-1].text):
        pages.append(await browser.get(unescape(link[1])))
    wanted = [str(id) for number, id in enumerate(ids) if number % 3 == 1 and number % 5 in (0, 4)]
    assert [id for page in pages for id in ids_on(page)] == wanted[::-1]
    assert ["Some messages were left out" in page.text for page in pages] == [True, False, False]
    download = await browser.get(f"{MESSAGES}/download", params={**query, "from": str(ids[100])})
    assert [json.loads(line)["id"] for line in download.text.splitlines()] == wanted[-3:]
    assert "a condition must be" in await text_of(browser, MESSAGES, fields="user.id")


async def test_a_message_is_found_by_its_id(browser: httpx.AsyncClient, client: Client) -> None:
    await client.admin.topics.create("orders")
    await client.admin.subscriptions.create("orders", "mailer", start=EARLIEST)
    first, second = await publish(client, 2)
    response = await browser.get("/search", params={"q": f" {second} "})
    assert response.headers["location"] == f"/messages/{second}"
    page = await text_of(browser, f"/messages/{second}")
    assert "key user-1, 12 B" in page
    assert "mailer waiting 1 - -" in page
    file = await browser.get(f"/messages/{first}/payload")
    assert file.content == b'{"order": 0}'
    assert file.headers["content-disposition"].startswith("attachment")
    assert file.headers["content-type"] == "application/octet-stream"
    assert "no such message yet" in await text_of(browser, f"/messages/{second.shard}:99")
    assert "looks like 7:88123" in await text_of(browser, "/messages/7")
    assert (await browser.get("/search", params={"q": "7:x"})).headers["location"] == "/topics?q=7%3Ax"


async def test_what_programs_wrote_stays_text(browser: httpx.AsyncClient, client: Client) -> None:
    async with client.producer("orders") as producer:
        ids = [await producer.send(text.encode(), key=text, properties={text: text}) for text in HOSTILE]
    listing = (await browser.get(MESSAGES)).text
    for id, text in zip(ids, HOSTILE, strict=True):
        page = (await browser.get(f"/messages/{id}")).text
        for shown in (listing, page):
            assert text not in shown or text == "$(reboot)"
            assert "<img" not in shown
            assert "<script>" not in shown
        assert "$(reboot)" not in " ".join(re.findall(r"<code>(.*?)</code>", page))


@pytest.mark.parametrize("separator", [",", ";", "|"])
async def test_a_spreadsheet_finds_no_formula_in_a_download(
    browser: httpx.AsyncClient, client: Client, separator: str
) -> None:
    text = "".join(f"a{separator}{sign}1+1{separator}" for sign in "=+-@")
    async with client.producer("orders") as producer:
        await producer.send(text.encode(), key=text, properties={text: text})
    file = (await browser.get(f"{MESSAGES}/download")).text
    [cells] = csv.reader([file.strip()], delimiter=separator)
    assert [cell for cell in cells if cell.startswith(("=", "+", "-", "@"))] == []
    line = json.loads(file)
    assert (line["payload"], line["key"], line["properties"]) == (text, text, {text: text})


async def test_a_download_is_json_also_with_numbers_that_json_lacks(browser: httpx.AsyncClient, client: Client) -> None:
    async with client.producer("rates", schema=Schema.avro('{"type": "array", "items": "double"}')) as producer:
        await producer.send([float("nan"), float("-inf"), -1.5])
    file = (await browser.get("/topics/public/default/rates/messages/download")).text
    assert json.loads(file, parse_constant=pytest.fail)["value"] == ["NaN", "-Infinity", -1.5]


async def test_a_download_takes_no_more_memory_than_a_search(
    browser: httpx.AsyncClient, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await publish(client, 300)
    monkeypatch.setattr(search_task, "BYTES_MAX", 10_000)
    response = await browser.get(f"{MESSAGES}/download")
    assert 10_000 < len(response.content) < 20_000
    assert 'filename="orders-part.jsonl"' in response.headers["content-disposition"]


async def test_few_downloads_are_under_way(client: Client) -> None:
    """A browser that has paused one keeps its place."""
    await publish(client, 1)
    app, paused, goes_on = create_app(client, QueryCache(30.0)), asyncio.Semaphore(0), asyncio.Event()
    path = f"{MESSAGES}/download"
    scope = {"type": "http", "method": "GET", "path": path, "headers": [(b"host", b"localhost")], "query_string": b""}

    async def receive() -> dict[str, str]:
        await asyncio.Event().wait()
        return {}

    async def send(_: object) -> None:
        paused.release()
        await goes_on.wait()

    downloads = []
    for _ in range(DOWNLOADS_AT_ONCE):
        downloads.append(asyncio.create_task(app(dict(scope), receive, send)))
        await paused.acquire()
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as browser:
        response = await browser.get(path)
        assert (response.status_code, "downloads are already running" in response.text) == (503, True)
        goes_on.set()
        await asyncio.gather(*downloads)
        assert (await browser.get(path)).status_code == 200


@pytest.mark.slow
async def test_searches_have_limits(
    browser: httpx.AsyncClient, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await publish(client, 300)
    monkeypatch.setattr(search_task, "MESSAGES_MAX", 100)
    page = await browser.get(MESSAGES, params={"contains": "nothing"})
    assert "The search is not complete: a search is limited to 100 messages" in page.text
    assert "Search older messages" in page.text
    monkeypatch.setattr(search_task, "WINDOW_BYTES_MAX", 1)
    assert len(ids_on(await browser.get(MESSAGES))) > 0, "messages that are larger than expected come one by one"
    busy = await asyncio.gather(*(browser.get(MESSAGES) for _ in range(SEARCHES_AT_ONCE + 1)))
    assert sum("3 searches are already running" in response.text for response in busy) == 1


async def test_the_newest_messages_can_be_followed(browser: httpx.AsyncClient, client: Client) -> None:
    await publish(client, 1)
    first = await browser.get(MESSAGES, params={"key": "user-0"})
    assert "data-live" not in first.text
    [path] = re.findall(r'href="([^"]+)">Follow<', first.text)
    followed = await browser.get(path.replace("&amp;", "&"))
    assert "data-live" in followed.text
    assert f'href="{MESSAGES}?key=user-0">Stop following<' in followed.text
    assert len(ids_on(followed)) == 1


async def test_another_site_starts_no_search(browser: httpx.AsyncClient, client: Client) -> None:
    await publish(client, 1)
    response = await browser.get(MESSAGES, params={"key": "user-0"}, headers={"Sec-Fetch-Site": "cross-site"})
    assert "another website filled in this form" in response.text
    assert 'value="user-0"' in response.text
    assert ids_on(response) == []


async def test_a_console_without_messages_still_finds_them(client: Client) -> None:
    [id] = await publish(client, 1)
    transport = httpx.ASGITransport(create_app(client, QueryCache(30.0), Permissions(messages=False)))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as browser:
        assert (await browser.get(MESSAGES)).status_code == 404
        assert (await browser.get(f"/messages/{id}/payload")).status_code == 404
        page = await browser.get(f"/messages/{id}")
        assert "Stored in topic orders" in page.text
        assert "user-0" not in page.text
