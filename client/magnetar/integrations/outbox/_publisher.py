"""Publishes the rows of one topic, so that no row is stored before the earlier rows of its key.

1. Rows are sent in *waves*. A wave is small enough to form one batch for each shard, and a broker stores a batch whole
   or not at all. The next wave is sent when all rows of this one have an outcome.
2. After a row has failed, the later rows of its key are not sent.
3. If a broker rejects a batch, its rows are sent again one by one, to find those that it rejects.
4. An outage ends the attempt. It is the fault of no row, so all unconfirmed rows stay as they are.
5. The deletion of the topic ends the attempt too. The next attempt opens a new producer, which creates the topic again
   if it may, and registers the schemas.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, cast

from magnetar.client import Client, Producer
from magnetar.client._producer.receipts import Receipt
from magnetar.client._producer.scheduled import scheduled_properties
from magnetar.client._schema.serializer import registered_prefix
from magnetar.client.errors import (
    ClientClosed,
    InvalidArgument,
    MagnetarError,
    NotAuthenticated,
    NotPrimary,
    RetriableError,
    TopicNotFound,
)
from magnetar.integrations.outbox._rows import NewRow, Row, properties_from_text, schema_from_text

OUTAGES = (RetriableError, NotAuthenticated, NotPrimary, ClientClosed)
SCHEMAS_MAX = 64
ROW_OVERHEAD_BYTES = 256
"""A bound on what a batch needs for a row besides its values: lengths, its schema id, and added properties."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(slots=True)
class Outcome:
    """What became of some rows. A row that is neither confirmed nor failed is read again later.

    Attributes:
        failed: Rows that cannot be published, with their errors. The earlier rows of their keys are confirmed.
        held: The keys of the failed rows.
        outage: The error that ended the attempt, if any.
    """

    confirmed: list[Row] = field(default_factory=list)
    failed: list[tuple[Row, MagnetarError]] = field(default_factory=list)
    held: set[bytes] = field(default_factory=set)
    outage: MagnetarError | None = None

    def is_held(self, row: Row) -> bool:
        return row.message.message_key in self.held

    def fail(self, row: Row, error: MagnetarError) -> None:
        if not self.is_held(row):
            self.failed.append((row, error))
            if (key := row.message.message_key) is not None:
                self.held.add(key)


class TopicPublisher:
    """Keeps one topic's producer open. Its methods run in the client's event loop, one call at a time."""

    def __init__(self, client: Client, topic: str) -> None:
        self._client, self._topic = client, topic
        self._producer: Producer[Any] | None = None
        self._prefixes: dict[str, bytes] = {}

    async def publish(self, rows: Sequence[Row]) -> Outcome:
        """Publishes rows, which are in the order of their ids."""
        outcome = Outcome()
        try:
            # Scheduled messages wait in another topic, and have no order relative to the others.
            await self._publish([row for row in rows if row.message.due_time_us is None], outcome)
            await self._publish([row for row in rows if row.message.due_time_us is not None], outcome)
        except MagnetarError as error:
            outcome.outage = error
            await self.close()
        return outcome

    async def close(self) -> None:
        """Stops the producer at once. The rows of its unconfirmed messages are still in the table."""
        producer, self._producer, self._prefixes = self._producer, None, {}
        if producer is not None:
            with suppress(MagnetarError):
                await producer._stop()

    async def _publish(self, rows: Sequence[Row], outcome: Outcome) -> None:
        if not rows:
            return
        was_open = self._producer is not None
        try:
            producer = await self._opened(is_scheduled=rows[0].message.due_time_us is not None)
        except OUTAGES:
            raise
        except MagnetarError as error:
            if was_open and isinstance(error, TopicNotFound):
                raise
            for row in rows:
                outcome.fail(row, error)
            return
        prefixes = await self._registered(dict.fromkeys(row.message.value_schema for row in rows))
        for wave in _waves(rows, producer):
            for row, _ in await self._send(producer, wave, prefixes, outcome):
                for _, refusal in await self._send(producer, [row], prefixes, outcome):
                    outcome.fail(row, refusal)

    async def _opened(self, *, is_scheduled: bool) -> Producer[Any]:
        if self._producer is not None and self._producer._lifetime.over is not None:
            await self.close()
        if self._producer is None:
            self._producer = await self._client.producer(self._topic).__aenter__()
        return cast("Producer[Any]", await self._producer._scheduled.producer()) if is_scheduled else self._producer

    async def _registered(self, schemas: Iterable[str | None]) -> dict[str | None, bytes | MagnetarError]:
        """Returns the payload prefix of each schema, or the reason why the topic refuses the schema.

        The schemas must be in the order of their rows, because a topic may refuse an older version after a newer one.
        """
        found: dict[str | None, bytes | MagnetarError] = {None: b""}
        if len(self._prefixes) > SCHEMAS_MAX:
            self._prefixes.clear()
        for text in schemas:
            if text is None:
                continue
            try:
                if text not in self._prefixes:
                    schema = schema_from_text(text)
                    self._prefixes[text] = await registered_prefix(self._client.admin.schemas, self._topic, schema)
                found[text] = self._prefixes[text]
            except OUTAGES:
                raise
            except MagnetarError as error:
                found[text] = error
        return found

    async def _send(
        self,
        producer: Producer[Any],
        wave: Sequence[Row],
        prefixes: dict[str | None, bytes | MagnetarError],
        outcome: Outcome,
    ) -> list[tuple[Row, MagnetarError]]:
        """Sends a wave, and returns its refused rows in order, each with its error. Raises an outage."""
        sent: list[tuple[Row, Receipt | MagnetarError]] = []
        invalid: dict[bytes, MagnetarError] = {}
        for row in wave:  # This loop must not await, or the producer would send a part of the wave.
            if outcome.is_held(row):
                continue
            if (key := row.message.message_key) is not None and key in invalid:
                sent.append((row, invalid[key]))  # If the invalid row passes when it is sent alone, this one is next.
                continue
            try:
                sent.append((row, self._enqueue(producer, row.message, prefixes[row.message.value_schema])))
            except MagnetarError as error:
                sent.append((row, invalid.setdefault(key, error) if key is not None else error))
        refused: list[tuple[Row, MagnetarError]] = []
        for row, result in sent:
            if isinstance(result, MagnetarError):
                refused.append((row, result))
                continue
            try:
                await result
                outcome.confirmed.append(row)
            except MagnetarError as error:
                refused.append((row, error))
        for _, refusal in refused:
            if isinstance(refusal, (*OUTAGES, TopicNotFound)) or producer._lifetime.over is not None:
                raise refusal
        return refused

    def _enqueue(self, producer: Producer[Any], row: NewRow, prefix: bytes | MagnetarError) -> Receipt:
        """Raises MagnetarError if the row is invalid."""
        if isinstance(prefix, MagnetarError):
            raise prefix.again()
        try:
            payload, properties = prefix + row.payload, properties_from_text(row.properties)
            time = None if row.event_time_us is None else _EPOCH + timedelta(microseconds=row.event_time_us)
        except (OverflowError, TypeError) as error:
            raise InvalidArgument(f"a column has an invalid value: correct the row (error=`{error}`)") from None
        if row.due_time_us is not None:
            assert self._producer is not None
            self._producer._check_scheduled_key(row.message_key)
            properties = scheduled_properties(payload, properties, row.due_time_us)
        producer._router.check_rules(payload, row.message_key, None)
        return producer.send_nowait(
            payload, key=row.message_key, properties=properties, event_time=time, idempotency_key=row.idempotency_key
        )


def _waves(rows: Sequence[Row], producer: Producer[Any]) -> Iterator[Sequence[Row]]:
    """Divides rows into runs that fit into one batch. A row that fills a batch forms a wave of its own."""
    start = size = 0
    for index, (_, _, row) in enumerate(rows):
        # A property takes up to three times as much space in a batch as in JSON, if its name and value are short.
        own = len(row.payload) + len(row.message_key or b"") + 3 * len(row.properties or "") + ROW_OVERHEAD_BYTES
        if index > start and size + own > producer._router.batching.max_bytes // 2:
            yield rows[start:index]
            start, size = index, 0
        size += own
    yield rows[start:]
