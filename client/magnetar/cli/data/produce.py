"""`magnetar produce`: sends lines, CSV rows or JSON objects from a file or stdin to a topic."""

import asyncio
import codecs
import enum
import itertools
import os
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.data.topic_schema import (
    check_schema_is_used,
    encoded,
    number_fields,
    record_types,
    recorded_types,
    schema_encoder,
)
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_USAGE,
    CommandFailed,
    CountOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    run,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, note
from magnetar.cli.framework.position import parse_time
from magnetar.cli.framework.quantities import parse_period
from magnetar.cli.input.doubts import Doubtful
from magnetar.cli.input.rows import Format, Group, Reading, SentAs
from magnetar.cli.input.source import InputFailed, Types, format_of, read_files
from magnetar.rpc.message_sizes import DEFAULT_MESSAGE_BYTES

if TYPE_CHECKING:
    from magnetar.client import Client, Producer

GROUPS_IN_FLIGHT_MAX = 4
"""The maximum number of groups that have been sent but not yet stored."""
LIMIT_LOOKUP_S = 5.0
PENDING_BYTES_MAX = 1 << 40
"""Effectively disables the producer's own limit.

With a limit, a group might have to wait for capacity, and the next group could overtake it.
"""


class Compression(enum.StrEnum):
    none = "none"
    lz4 = "lz4"
    zstd = "zstd"


CompressionOption = Annotated[
    Compression, typer.Option("--compression", "-z", help="Compress messages in transit and in storage.")
]

FilesArgument = Annotated[
    list[str] | None, typer.Argument(help="Files, each with its own csv header. The default, -, is standard input.")
]
FormatOption = Annotated[
    Format | None, typer.Option(help="Format of the input. By default, the file's extension decides, or else lines.")
]
SentAsOption = Annotated[
    SentAs | None,
    typer.Option("--as", help="Send a csv row as its text or as an object. The default is json without --format."),
]
DoubtfulOption = Annotated[Doubtful | None, typer.Option(help="What to do with csv rows that may not be data.")]
DecimalOption = Annotated[str | None, typer.Option(metavar="MARK", help="Decimal mark of csv numbers: . or ,")]
TextOption = Annotated[
    list[str] | None, typer.Option(metavar="COLUMN", help="Send this csv column as text, not as numbers. Repeatable.")
]
SchemaOption = Annotated[
    bool, typer.Option("--schema", help="Read each message as JSON, and write it with the topic's newest schema.")
]
AtOption = Annotated[
    str | None, typer.Option("--at", metavar="TIME", help="Deliver at this time, such as 2027-01-31T12:00:00Z.")
]
MessageOption = Annotated[
    list[str] | None, typer.Option("--message", "-m", help="Send this text instead of reading a file. Repeatable.")
]
PropertyOption = Annotated[
    list[str] | None, typer.Option(metavar="NAME=VALUE", help="Give every message this property. Repeatable.")
]
DeleteOption = Annotated[
    list[str] | None, typer.Option("--delete", metavar="KEY", help="Send a tombstone for this key instead. Repeatable.")
]
IdempotencyOption = Annotated[
    str | None,
    typer.Option(metavar="KEY", help="Store nothing if a recent command had this key. Message 2 gets KEY/2."),
]
AfterOption = Annotated[
    float | None,
    typer.Option("--after", parser=parse_period, metavar="PERIOD", help="Deliver after this delay, such as 90s or 3d."),
]


def produce(
    topic: TopicArgument,
    file: FilesArgument = None,
    message: MessageOption = None,
    key: Annotated[str | None, typer.Option("--key", "-k", help="The key of --message.")] = None,
    property: PropertyOption = None,
    delete: DeleteOption = None,
    key_column: Annotated[str | None, typer.Option(help="Column (csv) or field (jsonl) with the key.")] = None,
    format: FormatOption = None,
    sent_as: SentAsOption = None,
    encoding: Annotated[str | None, typer.Option(help="Encoding of the input, such as cp1252 or latin-1.")] = None,
    delimiter: Annotated[str | None, typer.Option(help="Character between csv columns.")] = None,
    header: Annotated[int | None, typer.Option(min=1, help="Number of the line with the csv column names.")] = None,
    doubtful: DoubtfulOption = None,
    decimal: DecimalOption = None,
    text: TextOption = None,
    schema: SchemaOption = False,
    count: CountOption = None,
    at: AtOption = None,
    after: AfterOption = None,
    idempotency_key: IdempotencyOption = None,
    compression: CompressionOption = Compression.none,
    progress: Annotated[bool, typer.Option("--progress", help="Show a progress bar.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Read and check the input, send nothing.")] = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Sends each line, CSV row or JSON object as one message, and waits until all of them are stored."""
    due, files, properties = _due_time(at, after), file or ["-"], _properties(property)
    if delete:
        others = message, files != ["-"], key is not None, key_column, count, due, idempotency_key, properties
        return _delete(topic, delete, others, output, server, timeout, dry_run=dry_run)
    found, sent_as = _formats(files, format, sent_as)
    reading = Reading(found, key_column, sent_as, _codec(encoding), _separator(delimiter), header, doubtful, decimal)
    reading = replace(reading, are_numbers=dict.fromkeys(text or (), False))
    _check_usage(files, message, key, reading, schema)
    stored, types = _Stored(), None if schema else dict[str, str | None]()

    async def messages(client: Client | None = None, limit: int = DEFAULT_MESSAGE_BYTES) -> AsyncIterator[Group]:
        encode = await schema_encoder(client, topic) if schema and client is not None else None
        own = replace(reading, message_bytes_max=limit)
        groups = _texts(message, key) if message else _read(client, topic, files, own, count, progress, encode, types)
        return groups if encode is None else encoded(groups, encode)

    async def send(client: Client) -> None:
        producer = client.producer(topic, compression=compression.value, max_pending_bytes=PENDING_BYTES_MAX)
        groups = await (messages(client) if message else messages(client, await _size_limit(client, producer)))
        # Start reading before the producer is opened, so that no topic is created if the input is unreadable.
        if (first := await anext(groups, None)) is not None:
            if not schema:
                await check_schema_is_used(client, topic, first[0][0])
            async with producer:
                if types:
                    await record_types(client, topic, types)
                await _send(producer, first, groups, stored.add, due, idempotency_key, properties)

    async def check(client: Client | None = None) -> None:
        _check_destination(topic, due, idempotency_key)
        async for payloads, _ in await messages(client):
            stored.add(len(payloads))

    if not dry_run:
        with stored.reported_on_failure():
            run_with_client(server, timeout, send)
    elif schema:
        run_with_client(server, timeout, check)
    else:
        run(check())
    return _show(topic, stored.count, due, output, dry_run=dry_run)


async def _read(
    client: Client | None,
    topic: str,
    files: list[str],
    reading: Reading,
    count: int | None,
    progress: bool,
    encode: Callable[[bytes], bytes] | None,
    types: Types | None,
) -> AsyncIterator[Group]:
    """Yields the messages of the files. CSV columns get the types that the topic has for them."""
    if client is not None and reading.sent_as is SentAs.json:
        known = await number_fields(client, topic, from_schema=encode is not None)
        reading = replace(reading, are_numbers={**known, **reading.are_numbers})
        if types is not None:
            types |= await recorded_types(client, topic, known)
    async for group in read_files(files, reading, count, progress, encode, types):
        yield group


async def _size_limit(client: Client, producer: Producer) -> int:
    """Returns the limit on the messages of a producer that is not open yet, without creating its topic."""
    from magnetar.client import MagnetarError, TopicNotFound
    from magnetar.client._tooling.producers import configured_message_limit

    limit = 0
    with suppress(MagnetarError):  # Opening the producer reports the error, after those of the input.
        try:
            limit = await configured_message_limit(producer, timeout_s=LIMIT_LOOKUP_S)
        except TopicNotFound:
            limit = (await client.admin.namespaces.policy(producer.topic.rpartition("/")[0])).max_message_bytes
    return max(limit, DEFAULT_MESSAGE_BYTES)


class _Stored:
    """Counts the stored messages."""

    count = 0

    def add(self, messages: int) -> None:
        self.count += messages

    @contextmanager
    def reported_on_failure(self) -> Iterator[None]:
        try:
            yield
        except InputFailed:
            if self.count:
                note(f"magnetar: stored {_messages(self.count)} before the error, and nothing after it")
            raise
        except typer.Exit, CommandFailed:
            if self.count:
                stored = _messages(self.count)
                note(f"magnetar: stopped early: stored {stored}; later messages may or may not be stored")
            raise


def _delete(
    topic: str, keys: list[str], others: Iterable[object], output: Output, server: str, timeout: float, *, dry_run: bool
) -> None:
    """Sends tombstones. `others` has the values of the options that --delete excludes."""
    if any(others):
        raise CommandFailed(
            "--delete cannot be combined with a file, --message, --key, --key-column, --count, --at, --after, "
            "--property or --idempotency-key",
            EXIT_USAGE,
        )

    async def send(client: Client) -> None:
        async with client.producer(topic, create=False) as producer:
            for key in () if dry_run else keys:
                await producer.delete(os.fsencode(key))

    run_with_client(server, timeout, send)
    _show(topic, len(keys), None, output, dry_run=dry_run)


def _check_destination(topic: str, due: datetime | None, idempotency_key: str | None) -> None:
    """Validates the topic, the delivery time and the idempotency key as sending would. Raises InvalidArgument."""
    from magnetar.client._tooling.values import checked_idempotency_key, due_time_us, full_topic

    full_topic(topic)
    if idempotency_key is not None:
        checked_idempotency_key(idempotency_key)
    if due is not None:
        due_time_us(due, None)


def _show(topic: str, stored: int, due: datetime | None, output: Output, *, dry_run: bool) -> None:
    if output is Output.json:
        scheduled = {} if due is None else {"deliver_at": due.isoformat()}
        emit_json({"topic": topic, "messages": stored, "dry_run": dry_run, **scheduled})
        return
    when = "" if due is None else f", to be delivered at {due.isoformat(timespec='seconds')}"
    note(f"{_messages(stored)} " + (f"would be sent to {topic}" if dry_run else f"stored in {topic}") + when)


def _due_time(at: str | None, after: float | None) -> datetime | None:
    """Returns the delivery time that --at or --after selects, if any. Raises CommandFailed."""
    if at is not None and after is not None:
        raise CommandFailed("--at and --after both set the delivery time: use one of them", EXIT_USAGE)
    if at is not None:
        return parse_time(at)
    return None if after is None else datetime.now(UTC) + timedelta(seconds=after)


def _messages(count: int) -> str:
    return "1 message" if count == 1 else f"{count:,} messages"


def _formats(files: list[str], format: Format | None, sent_as: SentAs | None) -> tuple[Format, SentAs]:
    """Returns the format of the input and that of the messages, which the names of the files can imply."""
    found = format or format_of(files)
    return found, sent_as or (SentAs.json if found is Format.csv and format is None else SentAs.text)


def _check_usage(files: list[str], message: list[str] | None, key: str | None, reading: Reading, schema: bool) -> None:
    """Raises CommandFailed for options that make no sense together."""
    format, sent_as = reading.format, reading.sent_as
    if message and files != ["-"]:
        raise CommandFailed("--message cannot be combined with a file: leave out the file", EXIT_USAGE)
    if not message and key is not None:
        raise CommandFailed("--key needs --message: for a file, use --key-column", EXIT_USAGE)
    if schema and format is Format.csv and sent_as is not SentAs.json:
        raise CommandFailed("--schema needs JSON: add --as json", EXIT_USAGE)
    if reading.key_column is not None and format is Format.lines:
        raise CommandFailed("--key-column needs --format csv or jsonl", EXIT_USAGE)
    if format is not Format.csv and (
        sent_as is SentAs.json or reading.separator or reading.header_line or reading.doubtful
    ):
        raise CommandFailed("--as, --delimiter, --header and --doubtful need --format csv", EXIT_USAGE)
    if sent_as is not SentAs.json and (reading.decimal_mark or reading.are_numbers):
        raise CommandFailed("--decimal and --text need --format csv --as json", EXIT_USAGE)
    if reading.decimal_mark not in (None, ".", ","):
        raise CommandFailed(f"'--decimal': {reading.decimal_mark!r} is neither . nor ,", EXIT_USAGE)


def _properties(assignments: list[str] | None) -> dict[str, str] | None:
    """Parses the values of --property. Raises CommandFailed."""
    if not assignments:
        return None
    from magnetar.client._tooling.values import checked_properties
    from magnetar.text.properties import parse_properties

    try:
        return checked_properties(parse_properties(assignments))
    except ValueError as error:
        raise CommandFailed(f"'--property': {error}", EXIT_USAGE) from None


def _codec(encoding: str | None) -> str | None:
    """Returns Python's name for a text encoding. Raises CommandFailed if the encoding is unknown."""
    if encoding is None:
        return None
    try:
        "".encode(encoding)
        return codecs.lookup(encoding).name
    except LookupError:
        raise CommandFailed(f"'--encoding': {encoding!r} is not known; try utf-8, utf-16, cp1252", EXIT_USAGE) from None


def _separator(delimiter: str | None) -> bytes | None:
    if delimiter is None:
        return None
    character = {"tab": "\t", "\\t": "\t"}.get(delimiter, delimiter)
    if len(character) != 1 or not character.isascii() or character in '"\r\n ':
        raise CommandFailed(f"'--delimiter': {delimiter!r} is not one character such as , ; | or tab", EXIT_USAGE)
    return character.encode()


async def _texts(messages: list[str], key: str | None) -> AsyncIterator[Group]:
    keys = None if key is None else [os.fsencode(key) or None] * len(messages)
    yield [os.fsencode(message) for message in messages], keys


async def _send(
    producer: Producer,
    first: Group,
    groups: AsyncIterator[Group],
    on_stored: Callable[[int], None],
    due: datetime | None = None,
    idempotency_key: str | None = None,
    properties: Mapping[str, str] | None = None,
) -> None:
    """Sends the groups in order, several at a time.

    Raises:
        ExceptionGroup: Contains the error of the first group that failed.
        CommandFailed: The input cannot be read. Raised after the preceding messages are stored.
    """
    from magnetar.wire.idempotency import key_at

    unreadable: CommandFailed | None = None
    own_keys = (None if idempotency_key is None else key_at(idempotency_key, index) for index in itertools.count())
    capacity = asyncio.Semaphore(GROUPS_IN_FLIGHT_MAX)
    send_many = partial(producer.send_many, properties=properties) if properties else producer.send_many

    async def send_group(
        before: asyncio.Task[None] | None, payloads: list[bytes], keys: list[bytes | None] | None
    ) -> None:
        if due is None and idempotency_key is None:
            await send_many(payloads, keys=keys)
        else:
            rows = zip(payloads, keys or [None] * len(payloads), own_keys, strict=False)
            await asyncio.gather(
                *(
                    producer.send(payload, key=key, properties=properties, deliver_at=due, idempotency_key=own)
                    for payload, key, own in rows
                )
            )
        if before is not None:
            await before  # Count only a contiguous prefix of the input, so that the user can resume after it.
        on_stored(len(payloads))
        capacity.release()

    async def start(before: asyncio.Task[None] | None, group: Group) -> asyncio.Task[None]:
        await capacity.acquire()
        task = sending.create_task(send_group(before, *group))
        # Let the task run to its first await, which queues its messages in order, before the next group is read.
        await asyncio.sleep(0)
        return task

    async with asyncio.TaskGroup() as sending:
        last = await start(None, first)
        try:
            async for group in groups:
                last = await start(last, group)
        except CommandFailed as failure:
            unreadable = failure
    if unreadable is not None:
        raise unreadable
