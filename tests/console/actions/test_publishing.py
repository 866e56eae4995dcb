"""Test messages with properties and schemas."""

from html import unescape

import httpx
import pytest

from magnetar.client import LATEST, Client, Message, Schema
from magnetar.client.schema import schema_id_of
from testing.console_text import HERE, change, forms_of, main_text

PUBLISH = "/topics/public/default/orders/change/publish"
SCHEMA = "the topic's schema"
AVRO = '{"type": "record", "name": "Order", "fields": [{"name": "total", "type": "%s"}]}'


async def stored(client: Client) -> list[Message]:
    async with client.reader("orders", stop=LATEST, schema=Schema.any()) as reader:
        return [message async for message in reader]


async def preview(browser: httpx.AsyncClient, **values: str) -> httpx.Response:
    return await browser.post(PUBLISH, data={**forms_of(await browser.get(PUBLISH))[0], **values}, headers=HERE)


async def test_properties_stay_text_and_select_the_subscriptions(browser: httpx.AsyncClient, client: Client) -> None:
    await client.admin.topics.create("orders")
    for name in ("paid", "sent"):
        await client.admin.subscriptions.create("orders", name, where={"type": name})
    values = {"payload": "x", "properties": "type=paid\r\n\r\n<img>=a=b \r\n"}
    assert "<img" not in (await preview(browser, **values)).text
    planned, _ = await change(browser, PUBLISH, **values)
    assert "connected consumers paid 0 Publish" in planned
    for properties, problem in ("type", "is not a property"), ("a=1\na=2", "is given twice"):
        assert problem in main_text(await preview(browser, payload="x", properties=properties))
    [message] = await stored(client)
    assert message.properties == {"type": "paid", "<img>": "a=b ", "published-by": "console"}


async def test_the_schema_is_that_of_the_preview(browser: httpx.AsyncClient, client: Client) -> None:
    await client.admin.topics.create("orders")
    assert "orders has no schema" in main_text(await preview(browser, payload="{}", schema=SCHEMA))
    first = await client.admin.schemas.register("orders-value", Schema.avro(AVRO % "int"))
    assert "cannot read a message without it" in main_text(await preview(browser, payload="{}"))
    planned = await preview(browser, payload='{"total": 1}', schema=SCHEMA)
    assert "with version 1 of its AVRO schema" in main_text(planned)
    second = await client.admin.schemas.register("orders-value", Schema.avro(AVRO % "long"))
    await browser.post(PUBLISH, data=forms_of(planned)[-1], headers=HERE)
    await change(browser, PUBLISH, payload='{"total": 2}', schema=SCHEMA)
    older, _ = await change(browser, PUBLISH, payload='{"total": 3}', schema=SCHEMA, version="1")
    assert "In the terminal" not in older, "the command would use the newest version"
    assert "has no version 3" in main_text(await preview(browser, payload="{}", schema=SCHEMA, version="3"))
    found = [(one.value["total"], schema_id_of(one.payload)) for one in await stored(client)]
    assert found == [(1, first.id), (2, second.id), (3, first.id)]


@pytest.mark.parametrize(
    "schema",
    [
        Schema.avro(AVRO % "int"),
        Schema.json('{"type": "object", "properties": {"total": {"type": "integer"}}}'),
        Schema.protobuf('syntax = "proto3"; message Order { int32 total = 1; }'),
    ],
    ids=lambda schema: schema.type,
)
async def test_only_a_value_that_fits_the_schema_is_published_and_found_by_its_field(
    browser: httpx.AsyncClient, client: Client, schema: Schema
) -> None:
    await client.admin.topics.create("orders")
    await client.admin.schemas.register("orders-value", schema)
    for payload in ('{"total": "many"}', "{", ""):
        refused = await preview(browser, payload=payload, schema=SCHEMA)
        assert ("Problem" in main_text(refused), len(forms_of(refused))) == (True, 1)
    for total in (7, 8):
        await change(browser, PUBLISH, payload=f'{{"total": {total}}}', schema=SCHEMA)
    page = unescape(main_text(await browser.get("/topics/public/default/orders/messages?fields=total%3D7")))
    assert ("Searched 2 of 2" in page, '{"total": 7}' in page, '{"total": 8}' in page) == (True, True, False)
