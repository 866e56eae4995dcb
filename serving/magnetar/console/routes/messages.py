"""The pages that read messages: the search in a topic, a single message, and the download of its payload."""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import cast

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from magnetar.client import (
    EARLIEST,
    LATEST,
    Client,
    ClusterUnavailable,
    MagnetarError,
    Message,
    MessageId,
    MessageLocation,
    NotAuthorized,
    SchemaMismatch,
    TopicNotFound,
)
from magnetar.client._tooling.admin import dead_letter_origin
from magnetar.console.data.conditions import parse_conditions
from magnetar.console.data.downloads import file
from magnetar.console.data.filter import Filter
from magnetar.console.data.outages import readable
from magnetar.console.data.query_cache import SEARCHES_AT_ONCE
from magnetar.console.data.schema_decoding import avro_value, registered_value
from magnetar.console.data.search import Search, ranges
from magnetar.console.data.search_task import SEARCH_S, Result, Searches, Start, TooBusy
from magnetar.console.data.waiting_letters import waiting_among
from magnetar.console.routes.request import PageOf, is_from_elsewhere, number_in, topic_of
from magnetar.console.views.messages import download_path, message_page, messages_page
from magnetar.console.widgets.form import Values
from magnetar.console.widgets.page import Page, Remark, remark
from magnetar.text.format import number_of
from magnetar.text.position import message_id, parse_past_time, parse_position

_BUSY = f"{SEARCHES_AT_ONCE} searches are already running: try again in a few seconds"
_UNDECODED = "Some messages were left out, because they are not JSON and no stored schema decodes them"
_SILENT = f"The cluster did not respond within {SEARCH_S:g} s"


class MessagePages:
    """The handlers of the message pages. If `shows_messages` is False, they locate a message but hide its content."""

    def __init__(self, client: Client, slots: asyncio.Semaphore, *, shows_messages: bool) -> None:
        self._client = client
        self._searches = Searches(client, slots)
        self._shows_messages = shows_messages

    def routes(self) -> Mapping[str, PageOf]:
        listing = {"/topics/{tenant}/{namespace}/{topic}/messages": self.messages} if self._shows_messages else {}
        return {**listing, "/messages/{id}": self.message}

    async def messages(self, request: Request) -> Page:
        topic, values = topic_of(request), dict(request.query_params)
        if is_from_elsewhere(request):
            note = remark("", "A link on another website filled in this form. Check the values, then click Search.")
            return messages_page(topic, values, None, remarks=[note])
        began = time.monotonic()
        try:
            result, stored = await self._search(topic, values)
        except (ValueError, TooBusy, TimeoutError, MagnetarError) as error:
            return messages_page(topic, values, None, remarks=[_problem(error)])
        warnings = [f"The search is not complete: {result.problem}"] * bool(result.problem)
        warnings += [_UNDECODED] * result.has_undecoded
        return messages_page(
            topic,
            values,
            result.search,
            stored=stored,
            took_s=time.monotonic() - began,
            remarks=[remark("warn", text) for text in warnings],
            waiting=await self._waiting(topic, result.search),
        )

    async def _waiting(self, topic: str, search: Search) -> Mapping[MessageId, bool] | None:
        """Returns whether each dead letter is still waiting, as far as that is known, or None if there are none."""
        ids = [one.id for one in search.found if any(dead_letter_origin(one.properties))]
        if ids:
            with suppress(MagnetarError):
                return await waiting_among(self._client, topic, ids)
        return {} if ids else None

    async def download(self, request: Request) -> Response:
        """Runs the same search as the page and sends the matches as a file with one JSON object per line.

        If the file lacks matches, its name says so, and the header `Link` leads to the next part.
        """
        if not self._shows_messages or is_from_elsewhere(request):
            return PlainTextResponse("use the download link on the topic's Messages page\n", 404)
        topic, values = topic_of(request), dict(request.query_params)
        try:
            result, _ = await self._search(topic, values, is_download=True)
        except (ValueError, TooBusy, TimeoutError, MagnetarError) as error:
            return _failed_download(error)
        if result.problem and not result.search.searched:  # The next part would begin at the same message.
            return PlainTextResponse(f"the search stopped before it found a message: {result.problem}\n", 503)
        part, rest = number_in(request, "part") or 1, result.search.rest()
        is_whole = not rest and "rest" not in values
        name = topic.rpartition("/")[2] + ("" if is_whole else "-part" if part == 1 else f"-part{part}") + ".jsonl"
        found = result.search.found[::-1] if result.search.is_backward else result.search.found
        response = file([one.line for one in found], name)
        extent = "The search has not reached its end." if rest else "The download is complete."
        contents = f"{name} has {number_of(len(found), 'message')}. {extent}"
        response.headers["Magnetar-Contents"] = f"{contents} {_UNDECODED}." if result.has_undecoded else contents
        if rest:
            response.headers["Link"] = f'<{download_path(topic, values, rest, part + 1)}>; rel="next"'
        return response

    async def _search(self, topic: str, values: Values, *, is_download: bool = False) -> tuple[Result, int]:
        """Returns the search result and the message count of the searched shards. Raises like `Searches.run`."""
        start = _start(values.get("from") or "latest")
        properties, fields = (parse_conditions(values.get(name, "")) for name in ("properties", "fields"))
        found = Filter(values.get("key", ""), values.get("contains", ""), properties, fields, values.get("as") == "hex")
        shard, until = _shard(values.get("shard", "")), _end(values.get("until", ""))
        described = await self._client.admin.topics.describe(topic, open_only=True)
        if not all(one.end_known for one in described.shards):
            described = await self._client.admin.topics.describe(topic)
        whole = ranges(described, found.exact_key, shard)
        if unknown := [one.shard for one in described.shards if one.shard in whole and not one.end_known]:
            raise ClusterUnavailable(
                f"shard {unknown[0]} is unavailable, so the search would lack its messages: try again, or enter "
                "another shard"
            )
        result = await self._searches.run(
            described, start, values.get("rest", ""), found, shard, until=until, is_download=is_download
        )
        return result, sum(one.messages for one in whole.values())

    async def message(self, request: Request) -> Page:
        id = message_id(request.path_params["id"])
        if id is None:
            return Page("Message", remarks=[remark("bad", "A message id looks like 7:88123")], is_live=False)
        try:
            found = await self._client.admin.subscriptions.locate(id)
        except MagnetarError as error:
            return Page(f"Message {id}", remarks=[_problem(error)], is_live=False)
        remarks: list[Remark] = []
        message = None
        try:
            message = await self._read(found)
        except (TooBusy, TimeoutError, MagnetarError) as error:
            remarks.append(_problem(error))
        values, value = dict(request.query_params), None
        try:
            value = None if message is None else await _explained(message, values.get("avro", "").strip())
        except (SchemaMismatch, ValueError) as error:
            remarks.append(_problem(error))
        return message_page(found, message, values, remarks, value)

    async def payload(self, request: Request) -> Response:
        """Sends the payload of a message as a file that browsers save instead of displaying it."""
        id = message_id(request.path_params["id"])
        if id is None or is_from_elsewhere(request):
            return PlainTextResponse("use the download link on the message's page\n", 404)
        try:
            message = await self._read(await self._client.admin.subscriptions.locate(id))
        except (TooBusy, TimeoutError, MagnetarError) as error:
            return _failed_download(error)
        if message is None:
            return PlainTextResponse("the message was deleted\n", 404)
        return file([message.payload], f"message-{id.shard}-{id.offset}")

    async def _read(self, found: MessageLocation) -> Message | None:
        if not found.stored or not self._shows_messages:
            return None
        return await self._searches.one(found.topic, found.id)


async def _explained(message: Message, avro: str) -> bytes | None:
    """Decodes a payload with the pasted schema `avro`, or else its own. Raises SchemaMismatch or ValueError."""
    if avro:
        return await asyncio.to_thread(avro_value, avro, message.payload)
    return registered_value(message)


def _start(text: str) -> Start:
    """Parses the position at which a search starts. Raises ValueError."""
    position = parse_position(text)
    if position in (EARLIEST, LATEST):
        return "earliest" if position is EARLIEST else "latest"
    return cast("Start", position)


def _end(text: str) -> datetime | None:
    """Parses the time at which a search ends. Returns None if the text is empty. Raises ValueError."""
    until = parse_past_time(text, datetime.now(UTC), lambda _note: None)
    if until is None and text.strip():
        raise ValueError(f"{text!r} is not a time: use one such as 2026-12-20 13:00")
    return until


def _shard(text: str) -> int | None:
    """Parses a shard id. Returns None if the text is empty. Raises ValueError."""
    if not text.strip():
        return None
    if not text.strip().isdecimal():
        raise ValueError("the shard must be a number: the topic's page lists the shard numbers")
    return int(text)


def _failed_download(error: Exception) -> Response:
    text = "".join(piece.text for piece in _problem(error).pieces)
    return PlainTextResponse(text + "\n", 403 if isinstance(error, NotAuthorized) else 503)


def _problem(error: Exception) -> Remark:
    if isinstance(error, TooBusy):
        return remark("warn", _BUSY)
    if isinstance(error, TopicNotFound):
        return remark("bad", "The topic does not exist. If it was deleted recently, the Undo page can restore it")
    return remark("bad", _SILENT if isinstance(error, TimeoutError) else readable(error))
