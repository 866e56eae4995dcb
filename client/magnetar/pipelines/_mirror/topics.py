"""The topics of a mirror: one for each table, and one for the mirror's state.

Each topic is compacted and has one shard and one named producer. Opening that producer fences the producer of an
earlier run. The producer uses sequence numbers, so it stops at the first failed message and leaves no gap. A table's
topic therefore holds the table's changes up to some point, and a restarted mirror finds that point in the position
property of the topic's last message.
"""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from magnetar.client import (
    EARLIEST,
    LATEST,
    AlreadyExists,
    Client,
    Message,
    MessageTooLarge,
    QueueFull,
    RetriableError,
    Schema,
    TopicNotFound,
)
from magnetar.client._tooling.producers import next_sequence
from magnetar.client._tooling.schemas import VALUE_SUFFIX
from magnetar.client._tooling.values import TOMBSTONE
from magnetar.client.positions import Start
from magnetar.client.schema import PREFIX_BYTES, prefix_of
from magnetar.pipelines._mirror.keys import loose_form
from magnetar.pipelines._mirror.pgoutput import Begin
from magnetar.pipelines._mirror.state import Landmark, MirrorFailed, MirrorState, Position
from magnetar.pipelines._model.evolution.mirrored import NEW_KEY, OPERATION, POSITION

PRODUCER = "postgres-mirror"

YIELD_MESSAGES = 1000
"""Other tasks get a turn after this many messages."""

DESCRIBE_S = 1.0
"""Changes must not wait longer than this for a check of their topic."""

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

_UNKNOWN_ROW = b"unknown"


async def register_newest(client: Client, topic: str, text: str) -> int:
    """Makes a schema the newest of a topic, and returns its id. The database decides, so any change is allowed."""
    subject, schemas = f"{topic}{VALUE_SUFFIX}", client.admin.schemas
    await schemas.compatibility(subject, "none")
    registered = await schemas.register(subject, Schema.json(text))
    if registered.version != (await schemas.describe(subject)).version:
        # The table has returned to an earlier definition, which must become the newest version again.
        await schemas.delete(subject, registered.version)
        registered = await schemas.register(subject, Schema.json(text))
    return registered.id


class OwnTopic:
    """A topic to which only this process publishes.

    Attributes:
        end_offset: The offset that the next message gets, or a lower offset if another program has published to the
            topic.
        last: The last message that was stored when the topic was opened, if any.
    """

    def __init__(self, client: Client, name: str) -> None:
        self._client, self.name = client, name
        self.shard = self.end_offset = 0
        self.last: Message[bytes] | None = None

    async def open(self, stack: AsyncExitStack, created: list[str]) -> None:
        """Takes the topic over. Raises MirrorFailed if it is not suitable.

        Args:
            created: Receives the name of the topic if it had to be created.
        """
        topics = self._client.admin.topics
        try:
            shards = (await topics.describe(self.name)).shards
        except TopicNotFound:
            with suppress(AlreadyExists):
                await topics.create(self.name)
                created.append(self.name)
            shards = (await topics.describe(self.name)).shards
        if len(shards) != 1:
            raise MirrorFailed(f"a mirror needs a topic with one shard: delete the topic (topic=`{self.name}`)")
        if not shards[0].end_offset:
            await topics.policy(self.name, cleanup="compact")
        elif (await topics.policy(self.name)).cleanup != "compact":
            raise MirrorFailed(
                "the topic has messages and is not compacted, so it may not belong to this mirror: choose another "
                f"name for the mirror, or run `magnetar topics policy {self.name} --cleanup compact --yes`"
            )
        producer = self._client.producer(self.name, name=PRODUCER, create=False, compression="lz4")
        self._producer = await stack.enter_async_context(producer)
        self._sequence = next_sequence(self._producer)
        self.shard = shards[0].shard
        await self._find_end()

    async def is_replaced(self) -> bool:
        """Returns whether the topic is known to have been deleted or restored since it was opened."""
        try:
            async with asyncio.timeout(DESCRIBE_S):
                return all(
                    one.shard != self.shard for one in (await self._client.admin.topics.describe(self.name)).shards
                )
        except TopicNotFound:
            return True
        except RetriableError, TimeoutError:
            return False

    async def _find_end(self) -> None:
        shard, self.last = (await self._client.admin.topics.describe(self.name)).shards[0], None
        for start in ({shard.shard: max(shard.start_offset, shard.end_offset - 1)}, EARLIEST):
            if self.last is None:  # The message at the last offset is gone if it was a tombstone that has expired.
                async for messages in self.stored(start):
                    self.last = messages[-1]
        self.end_offset = max(shard.end_offset, (self.last.id.offset or 0) + 1 if self.last else 0)

    async def stored(self, start: Start = EARLIEST) -> AsyncIterator[list[Message[bytes]]]:
        async with self._client.reader(self.name, start=start, stop=LATEST) as reader:
            while messages := await reader.receive_batch():
                yield messages

    async def send(self, key: str, payload: Any, **fields: Any) -> None:
        """Sends a message without waiting for its confirmation. `fields` are further arguments of `Producer.send`."""
        try:
            self._producer.send_nowait(payload, key=key, sequence=self._sequence, **fields)
        except QueueFull:
            await self.flush()
            self._producer.send_nowait(payload, key=key, sequence=self._sequence, **fields)
        self._sequence += 1
        self.end_offset += 1
        if not self._sequence % YIELD_MESSAGES:
            await asyncio.sleep(0)

    async def flush(self) -> None:
        """Waits until all messages are confirmed. Raises MagnetarError."""
        await self._producer.flush()


class StateTopic(OwnTopic):
    """Stores the state of a mirror as the value of one key."""

    _saved = b""

    async def load(self) -> MirrorState:
        """Reads the state. It can be outdated unless the topic has been opened."""
        with suppress(TopicNotFound):
            await self._find_end()
        return MirrorState() if self.last is None else MirrorState.decode(self.last.payload)

    async def save(self, state: MirrorState) -> None:
        if (encoded := state.encode()) != self._saved:
            await self.send("state", encoded)
            await self.flush()
            self._saved = encoded


class TableTopic(OwnTopic):
    """The topic of a table.

    Some changes need the rows that the topic has: an update that does not repeat a long value, a truncation and a
    snapshot. At the first such change, the topic's rows are loaded into a temporary SQLite file, which is then kept up
    to date.
    """

    _prefix = b""
    _rows: sqlite3.Connection | None = None

    @property
    def last_position(self) -> Position | None:
        """The position of the last message. None if the topic is empty or another program has published to it."""
        text = self.last and self.last.properties.get(POSITION)
        return Position.parse(text) if text else None

    @property
    def last_transaction(self) -> Landmark | None:
        """The transaction of the last message. None for a message of a snapshot or of another program."""
        if self.last is None or self.last.event_time is None or (at := self.last_position) is None:
            return None
        return Landmark.of(Begin(at.lsn, (self.last.event_time - EPOCH) // timedelta(microseconds=1)))

    def has_message_from(self, offset: int) -> bool:
        return self.last is not None and (self.last.id.offset or 0) >= offset

    async def open(self, stack: AsyncExitStack, created: list[str]) -> None:
        stack.callback(self.forget_rows)
        await super().open(stack, created)

    async def use_schema(self, text: str) -> None:
        """Registers the schema of the following rows."""
        self._prefix = prefix_of(await register_newest(self._client, self.name, text))

    async def publish(
        self, key: str, row: bytes | None, operation: str, at: Position, time: datetime | None, new_key: str = ""
    ) -> None:
        """Sends a row, or a tombstone if `row` is None. Raises MirrorFailed if the row is too large."""
        payload = TOMBSTONE if row is None else self._prefix + row
        properties = {OPERATION: operation, POSITION: at.text}
        if new_key:
            properties[NEW_KEY] = new_key
        try:
            await self.send(key, payload, properties=properties, event_time=time)
        except MessageTooLarge:
            raise MirrorFailed(
                "a row is larger than a message can be: shorten or delete the row, and run the mirror once with "
                f"--resnapshot (topic=`{self.name}` key=`{key[:200]}` size=`{len(payload)}`)"
            ) from None
        if self._rows is not None:
            self._store(self._rows, key, row)

    @staticmethod
    def _store(rows: sqlite3.Connection, key: str | bytes | None, row: bytes | None) -> None:
        if row is None:
            rows.execute("DELETE FROM rows WHERE key = ?", (key,))
        else:
            rows.execute("INSERT OR REPLACE INTO rows VALUES (?, ?)", (key, row))

    async def rows(self) -> TopicRows:
        """Returns the current rows of the topic, including those of unconfirmed messages."""
        if self._rows is None:
            await self.flush()
            rows = self._rows = sqlite3.connect("")
            rows.executescript(
                "PRAGMA journal_mode = OFF; CREATE TABLE rows (key PRIMARY KEY, row); "
                "CREATE TABLE marked (key PRIMARY KEY) WITHOUT ROWID; CREATE TABLE changed (key, row); "
                "CREATE TABLE alike (form, key, PRIMARY KEY (form, key)) WITHOUT ROWID"
            )
            async for messages in self.stored():
                for one in messages:
                    self._store(rows, one.key, None if one.deleted else one.payload[PREFIX_BYTES:])
                    if one.deleted and NEW_KEY in one.properties:
                        # A sink has kept the row. If the mirror stopped here, the new key needs a row or a tombstone.
                        self._store(rows, one.properties[NEW_KEY], _UNKNOWN_ROW)
        return TopicRows(self._rows)

    def forget_rows(self) -> None:
        """Deletes the temporary file."""
        if self._rows is not None:
            self._rows.close()
            self._rows = None


class TopicRows:
    """Reads the rows of a `TableTopic`."""

    def __init__(self, rows: sqlite3.Connection) -> None:
        self._rows = rows

    def get(self, key: str) -> bytes | None:
        found = self._rows.execute("SELECT row FROM rows WHERE key = ?", (key,)).fetchone()
        return None if found is None else bytes(found[0])

    def mark_all(self) -> bool:
        """Marks all current keys, and returns whether there are any."""
        return self._rows.execute("INSERT OR IGNORE INTO marked SELECT key FROM rows").rowcount > 0

    def unmark(self, key: str) -> None:
        self._rows.execute("DELETE FROM marked WHERE key = ?", (key,))

    def add_changed(self, key: str, row: bytes) -> None:
        self._rows.execute("INSERT INTO changed VALUES (?, ?)", (key, row))

    async def changed(self) -> AsyncIterator[tuple[str, bytes, list[str]]]:
        """Yields each changed key and row, with the marked keys that resemble the key. Those lose their marks."""
        marked = self._rows.execute("SELECT key FROM marked")
        while some := marked.fetchmany(YIELD_MESSAGES):
            self._rows.executemany("INSERT INTO alike VALUES (?, ?)", [(loose_form(key), key) for (key,) in some])
            await asyncio.sleep(0)
        has_marked = self._rows.execute("SELECT 1 FROM marked LIMIT 1").fetchall()
        query = "SELECT key FROM alike JOIN marked USING (key) WHERE form = ?"
        for key, row in self._rows.execute("SELECT key, row FROM changed ORDER BY rowid"):
            alike = [one for (one,) in self._rows.execute(query, (loose_form(key),))] if has_marked else []
            for one in alike:
                self.unmark(one)
            yield key, row, alike

    def take_marked(self) -> Iterator[str]:
        """Yields the marked keys and removes their marks. Rows may be deleted meanwhile."""
        for (key,) in self._rows.execute("SELECT key FROM marked"):
            yield key
        self._rows.execute("DELETE FROM marked")
