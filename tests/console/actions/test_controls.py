"""A subscription is paused, resumed and limited from its page."""

import httpx
import pytest

from magnetar.console.app import create_app
from magnetar.console.data.query_cache import QueryCache
from testing.console_text import change, text_of

TOPIC = "/topics/public/default/orders"
MAILER = f"{TOPIC}/subscriptions/mailer"


@pytest.fixture(autouse=True)
async def subscription(client):
    await client.admin.topics.create("orders", shards=2)
    await client.admin.subscriptions.create("orders", "mailer")


async def fresh_pages(client, *paths):
    """Returns the text of pages without the responses that an earlier page has cached."""
    transport = httpx.ASGITransport(create_app(client, responses := QueryCache(30.0)))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:7640") as browser:
        texts = [await text_of(browser, path) for path in paths]
    await responses.close()
    return texts


async def test_a_subscription_is_paused_with_a_warning_and_resumed(browser, client):
    assert " Pause Limits " in await text_of(browser, MAILER)
    await client.admin.topics.policy("orders", ttl="5m")
    planned, done = await change(browser, f"{MAILER}/change/pause", **{"for": "10m"})
    assert "TTL can begin to drop the backlog" in planned
    assert "magnetar subscriptions pause orders mailer --for 10m" in planned
    end = f"until {(await client.admin.subscriptions.describe('orders', 'mailer')).paused.until:%Y-%m-%d %H:%M:%S} UTC"
    assert f"mailer is paused {end}" in done
    page, *lists = await fresh_pages(client, MAILER, TOPIC, "/groups")
    assert " Resume Limits " in page
    assert "Paused by anonymous since" in page
    assert all(f"paused by anonymous {end}" in text for text in lists)
    planned, done = await change(browser, f"{MAILER}/change/resume")
    assert ("would be resumed" in planned, "was resumed" in done) == (True, True)
    assert (await client.admin.subscriptions.describe("orders", "mailer")).paused is None
    assert "mailer is not paused" in await text_of(browser, f"{MAILER}/change/resume")


async def test_limits_are_shown_changed_and_removed(browser, client):
    path = f"{MAILER}/change/limit"
    assert "rate no limit concurrency no limit" in await text_of(browser, path)
    planned, done = await change(browser, path, rate="1/min", concurrency="5")
    assert "shard places 1 3 2 2" in planned
    assert "subscriptions limit orders mailer --rate 1/min --concurrency 5" in planned
    assert "The limits were changed" in done
    assert "Rate at most 1/min. Concurrency at most 5." in (await fresh_pages(client, MAILER))[0]
    assert "allow at least 2" in (await change(browser, path, concurrency="1"))[0]
    assert "such as 20/s, 5/min" in (await change(browser, path, rate="<b>"))[0]
    await change(browser, path, unset="rate")
    found = await client.admin.subscriptions.describe("orders", "mailer")
    assert (found.rate, found.concurrency) == (None, 5)
    planned, _ = await change(browser, path, **{"fair": "yes", "per-key": "4"})
    assert "subscriptions limit orders mailer --fair --per-key 4" in planned
    assert "Fair by key. Per key at most 4." in (await fresh_pages(client, MAILER))[0]
    assert "fair yes per-key no limit" in (await change(browser, path, unset="per-key"))[0]
