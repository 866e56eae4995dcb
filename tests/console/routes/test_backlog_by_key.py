"""The page of a queue shows the keys with the largest backlog."""

import httpx
import pytest

from magnetar.broker.stats import backlog_by_key, shard_owners
from magnetar.console.app import create_app
from magnetar.console.data.query_cache import QueryCache
from magnetar.console.http.permissions import Permissions
from testing.console_text import text_of

PAGE = "/topics/public/default/jobs/subscriptions/work"


@pytest.fixture(autouse=True)
async def counts(client, monkeypatch):
    await client.admin.topics.create("jobs")
    await client.admin.subscriptions.create("jobs", "work", type="queue")
    async with client.producer("jobs") as producer:
        for key in ("<b>acme", "small", "<b>acme"):
            await producer.send(b"x", key=key)
    counted = []

    def count(*arguments):
        counted.append(arguments)
        return backlog_by_key.count_by_key(*arguments)

    monkeypatch.setattr(shard_owners, "count_by_key", count)
    return counted


async def test_keys_are_shown_as_text_and_a_refresh_does_not_count_again(browser, counts):
    page = (await browser.get(PAGE)).text
    assert ("&lt;b&gt;acme" in page, "<b>acme" in page) == (True, False)
    text = await text_of(browser, PAGE)
    assert ("acme 2 " in text, "small 1 " in text, "partial" in text) == (True, True, False)
    assert len(counts) == 1


async def test_a_partial_count_says_so(browser, monkeypatch):
    monkeypatch.setattr(backlog_by_key, "READ_BYTES_MAX", 1)
    text = await text_of(browser, PAGE)
    assert "acme 1 or more" in text
    assert "The count by key is partial: it covers 1 of 3 messages." in text


async def test_a_console_that_shows_no_messages_counts_no_keys(client, counts):
    transport = httpx.ASGITransport(create_app(client, responses := QueryCache(30.0), Permissions(messages=False)))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:7640") as browser:
        text = await text_of(browser, PAGE)
    await responses.close()
    assert ("messages in backlog" in text, "acme" in text, counts) == (True, False, [])
