"""Resetting the offsets of a Kafka consumer group on its page."""

import re
from collections.abc import AsyncIterator
from html import unescape

import httpx
import pytest

from magnetar.broker.broker import Broker
from magnetar.client import Client
from magnetar.console.app import create_app
from magnetar.console.data.query_cache import QueryCache
from magnetar.console.http.permissions import Permissions
from magnetar.console.widgets.page import subscription_path
from magnetar.kafka.protocol.apis import ApiKey
from testing.broker_world import PATIENCE_S, Cluster
from testing.console_text import HERE, change, forms_of, main_text
from testing.console_world import fill
from testing.kafka_client import GROUP, GroupClient

TOPIC = "public/default/orders"
RESET = f"/topics/{TOPIC}/group/change/reset-offsets?name={GROUP}"


@pytest.fixture
async def broker(cluster: Cluster) -> Broker:
    return await cluster.start_broker(kafka_listen="127.0.0.1:0")


@pytest.fixture
async def kafka(broker: Broker, client: Client) -> AsyncIterator[GroupClient]:
    """Its group has read 4 of the 10 messages."""
    await client.admin.topics.create("orders", partitions=1)
    await fill(client, "orders", 10, 1)
    async with GroupClient(broker.protocols[0].address) as kafka:
        await kafka.ask(ApiKey.FIND_COORDINATOR, key=GROUP)
        await kafka.commit(4)
        yield kafka


async def preview(browser: httpx.AsyncClient, **values: str) -> httpx.Response:
    return await browser.post(RESET, data={**forms_of(await browser.get(RESET))[0], **values}, headers=HERE)


async def test_a_reset_does_what_its_preview_showed(
    browser: httpx.AsyncClient, client: Client, kafka: GroupClient
) -> None:
    planned = await preview(browser, to="latest")
    assert "The group would skip 6 messages" in main_text(planned)
    assert "effect 0 4 10 0 10 skips 6" in main_text(planned)
    assert await kafka.committed() == 4
    await fill(client, "orders", 2, 1)
    await browser.post(RESET, data=forms_of(planned)[-1], headers=HERE)
    assert await kafka.committed() == 10
    planned = await preview(browser, to="a shift", value="-3")
    await kafka.commit(12)
    assert "has changed since the preview" in main_text(
        await browser.post(RESET, data=forms_of(planned)[-1], headers=HERE)
    )
    assert await kafka.committed() == 12


async def test_a_preview_without_a_valid_change_has_no_button(browser: httpx.AsyncClient, kafka: GroupClient) -> None:
    for values, text in [
        ({"to": "an offset", "value": "4"}, "already has these offsets"),
        ({"to": "an offset", "value": "-1"}, "is not an offset"),
        ({"to": "a shift", "value": ""}, "is not a shift"),
        ({"to": "a time", "value": "noon"}, "is not a time"),
        ({"to": "earliest", "value": "5"}, "needs no value"),
        ({"to": "earliest", "partitions": "1"}, "has no partition 1"),
        ({"to": "earliest", "partitions": "all"}, "enter the numbers of the partitions"),
    ]:
        page = await preview(browser, **values)
        assert (text in main_text(page), len(forms_of(page))) == (True, 1), values


async def test_a_group_of_any_name_is_reset_from_its_page(browser: httpx.AsyncClient, kafka: GroupClient) -> None:
    for name in ("..", "-a/b#c?d&e=%2F +", "<img src=x>"):
        topics = [{"name": "orders", "partitions": [{"partition_index": 0, "committed_offset": 5}]}]
        await kafka.ask(
            ApiKey.OFFSET_COMMIT, group_id=name, member_id="", generation_id_or_member_epoch=-1, topics=topics
        )
        page = await browser.get(subscription_path(TOPIC, name))
        [link] = map(unescape, re.findall(r'href="([^"]*)">Reset offsets', page.text))
        assert "<img" not in (await browser.get(link)).text
        planned, done = await change(browser, link, to="earliest")
        assert f"The offsets of {name} were reset in 1 partition" in unescape(done)
        assert ("--to earliest -- orders" in planned) == name.startswith("-")
    assert await kafka.committed() == 4


async def test_neither_another_site_nor_a_read_only_console_resets_offsets(
    browser: httpx.AsyncClient, client: Client, kafka: GroupClient
) -> None:
    confirm = forms_of(await preview(browser, to="latest"))[-1]
    assert (await browser.post(RESET, data=confirm, headers={"Sec-Fetch-Site": "cross-site"})).status_code == 403
    assert "expired" in main_text(await browser.post(RESET, data={**confirm, "token": "x"}, headers=HERE))
    responses = QueryCache(PATIENCE_S)
    transport = httpx.ASGITransport(create_app(client, responses, Permissions(changes=False)))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:7640") as read_only:
        page = main_text(await read_only.get(subscription_path(TOPIC, GROUP)))
        assert ("Kafka consumer group" in page, "Reset offsets" in page) == (True, False)
        assert (await read_only.post(RESET, data=confirm, headers=HERE)).status_code == 404
    await responses.close()
    assert await kafka.committed() == 4
