"""Publishes the rows of one topic, so that no row is stored before the earlier rows of its key.

1. After a row has failed, the later rows of its key are not sent. The producer ensures this for the rows that it or the
   broker refuses, and this module for the rows that are damaged or have a refused schema.
2. An outage ends the attempt. It is the fault of no row, so all unconfirmed rows stay as they are.
3. The deletion of the topic ends the attempt too. The next attempt opens a new producer, which creates the topic again
   if it may, and registers the schemas.
4. A row that reuses an idempotency key is set aside, and the later rows of its key are sent. A retry would publish it
   once the topic has forgotten the key, although the application has asked for one message with that key.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from magnetar.client import Client, Producer
from magnetar.client._tooling.producers import OUTAGES, OrderedMessage, send_in_key_order
from magnetar.client._tooling.schemas import registered_prefix
from magnetar.client._tooling.values import checked_properties
from magnetar.client.errors import InvalidArgument, MagnetarError, TopicNotFound
from magnetar.integrations.outbox._rows import NewRow, Row, properties_from_text, schema_from_text

SCHEMAS_MAX = 64

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(slots=True)
class Outcome:
    """What became of some rows. A row that is neither confirmed, failed nor set aside is read again later.

    Attributes:
        failed: Rows that cannot be published, with their errors. The earlier rows of their keys are confirmed.
        set_aside: Rows whose idempotency keys belong to other messages, with their errors.
        held: The keys that have an unconfirmed row.
        outage: The error that ended the attempt, if any.
    """

    confirmed: list[Row] = field(default_factory=list)
    failed: list[tuple[Row, MagnetarError]] = field(default_factory=list)
    set_aside: list[tuple[Row, MagnetarError]] = field(default_factory=list)
    held: set[bytes] = field(default_factory=set)
    outage: MagnetarError | None = None

    def hold(self, row: Row, error: MagnetarError | None) -> None:
        """Records an unconfirmed row. It fails if it has an error and is the first such row of its key."""
        if (key := row.message.message_key) not in self.held and error is not None:
            self.failed.append((row, error))
        if key is not None:
            self.held.add(key)


class TopicPublisher:
    """Keeps one topic's producer open. Its methods run in the client's event loop, one call at a time."""

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._producer: Producer[Any] | None = None
        self._prefixes: dict[str, bytes] = {}

    async def publish(self, client: Client, rows: Sequence[Row]) -> Outcome:
        """Publishes rows, which are in the order of their ids."""
        outcome = Outcome()
        try:
            # Scheduled messages wait in another topic, and have no order relative to the others.
            await self._publish(client, [row for row in rows if row.message.due_time_us is None], outcome)
            await self._publish(client, [row for row in rows if row.message.due_time_us is not None], outcome)
        except MagnetarError as error:
            outcome.outage = error
            await self.close()
        return outcome

    async def close(self) -> None:
        """Closes the producer. The rows of its unconfirmed messages are still in the table."""
        producer, self._producer, self._prefixes = self._producer, None, {}
        if producer is not None:
            with suppress(MagnetarError):
                await producer.close()

    async def _publish(self, client: Client, rows: Sequence[Row], outcome: Outcome) -> None:
        """Raises the error that ends the attempt."""
        if not rows:
            return
        is_new = self._producer is None
        try:
            producer = self._producer = self._producer or await client.producer(self._topic).__aenter__()
        except OUTAGES:
            raise
        except MagnetarError as error:
            for row in rows:
                outcome.hold(row, error)
            return
        prefixes = await self._registered(client, dict.fromkeys(row.message.value_schema for row in rows))
        messages, errors = _messages_of(rows, prefixes, outcome.held)
        sent = await send_in_key_order(producer, list(messages.values()))
        ids = list(messages)
        confirmed = {ids[index] for index in sent.confirmed}
        reused = {ids[index]: error for index, error in sent.reused.items()}
        errors |= {ids[index]: error for index, error in sent.refused.items()}
        # A new producer that does not find the topic or its schedule would not find it in the next attempt either.
        lasting = sent.interruption if is_new and isinstance(sent.interruption, TopicNotFound) else None
        for row in rows:
            if row.id in confirmed:
                outcome.confirmed.append(row)
            elif row.id in reused:
                outcome.set_aside.append((row, reused[row.id]))
            else:
                outcome.hold(row, errors.get(row.id, lasting))
        if lasting is not None:
            await self.close()
        elif sent.interruption is not None:
            raise sent.interruption

    async def _registered(
        self, client: Client, schemas: Iterable[str | None]
    ) -> dict[str | None, bytes | MagnetarError]:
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
                    self._prefixes[text] = await registered_prefix(client.admin.schemas, self._topic, schema)
                found[text] = self._prefixes[text]
            except OUTAGES:
                raise
            except MagnetarError as error:
                found[text] = error
        return found


def _messages_of(
    rows: Sequence[Row], prefixes: dict[str | None, bytes | MagnetarError], held: Iterable[bytes]
) -> tuple[dict[int, OrderedMessage], dict[int, MagnetarError]]:
    """Returns the messages to send and the errors of invalid rows, by row id. A row behind an error has neither."""
    messages: dict[int, OrderedMessage] = {}
    errors: dict[int, MagnetarError] = {}
    skipped = set(held)
    for id, _, row in rows:
        if row.message_key in skipped:
            continue
        try:
            messages[id] = _message_of(row, prefixes[row.value_schema])
        except MagnetarError as error:
            errors[id] = error
            if row.message_key is not None:
                skipped.add(row.message_key)
    return messages, errors


def _message_of(row: NewRow, prefix: bytes | MagnetarError) -> OrderedMessage:
    """Raises MagnetarError if the row is invalid."""
    if isinstance(prefix, MagnetarError):
        raise prefix.again()
    properties = checked_properties(pairs) if (pairs := properties_from_text(row.properties)) else None
    try:
        time = None if row.event_time_us is None else _EPOCH + timedelta(microseconds=row.event_time_us)
        payload = prefix + row.payload
    except (OverflowError, TypeError) as error:
        raise InvalidArgument(f"a column has an invalid value: correct the row (error=`{error}`)") from None
    return OrderedMessage(payload, row.message_key, properties, time, row.idempotency_key, row.due_time_us)
