"""`magnetar consume`: prints the messages of a subscription and acknowledges those that were read."""

import re
import time
from collections.abc import Awaitable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Protocol, cast

import typer

from magnetar.cli.data.printing import READER_LIVES_S, SHAPE_HELP, Printer, Shape, schema_for
from magnetar.cli.data.read import print_topic
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_TIMEOUT,
    CommandFailed,
    CountOption,
    ServerOption,
    SubscriptionKind,
    TimeoutOption,
    WhereOption,
    run_with_client,
)
from magnetar.cli.framework.output import note
from magnetar.cli.framework.position import parse_start, parse_where
from magnetar.cli.framework.waiting import explaining_reads
from magnetar.wire.names import may_be_typo
from magnetar.wire.topic_patterns import is_pattern

if TYPE_CHECKING:
    from magnetar.client import (
        Client,
        CursorDescription,
        Message,
        Position,
        QueueConsumer,
        StreamConsumer,
        SubscriptionDescription,
    )
    from magnetar.wire.filters import Filter

    Consumer = StreamConsumer | QueueConsumer

BATCH_MESSAGES = 1000
QUEUE_BATCH_MESSAGES = 100
"""The batch size for queues.

It is smaller than for streams. If the program that reads the output stalls, buffered messages are released to other
consumers, but the messages of the current batch are not.
"""
WAIT_S = 0.5
"""After this long without a message, --no-wait checks whether more messages are coming."""


@dataclass(frozen=True, slots=True)
class PrintOptions:
    """What to print."""

    topic: str
    subscription: str
    type: SubscriptionKind
    start: Position
    count: int | None
    no_wait: bool
    shape: Shape
    timeout_s: float
    where: Filter = ()


def consume(
    topic: Annotated[
        str,
        typer.Argument(
            help="tenant/namespace/topic, or a bare name in public/default. A pattern such as 'metrics-*' needs quotes."
        ),
    ],
    subscription: Annotated[
        str, typer.Option("--subscription", "-g", help="The subscription, which stores how far you have read.")
    ],
    type: Annotated[
        SubscriptionKind, typer.Option(help="stream: in order. queue: each message to one consumer.")
    ] = SubscriptionKind.stream,
    start: Annotated[
        str | None,
        typer.Option(
            "--from", "-o", help="Where a new subscription begins: unfinished (default), earliest, latest or a time."
        ),
    ] = None,
    where: WhereOption = None,
    count: CountOption = None,
    no_wait: Annotated[bool, typer.Option("--no-wait", "-e", help="Exit after printing the stored messages.")] = False,
    output: Annotated[Shape, typer.Option("--output", help=SHAPE_HELP)] = Shape.raw,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the subscription's backlog without acknowledging it.")
    ] = False,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Prints and acknowledges the messages of a subscription, until Ctrl-C, --count or --no-wait stops it."""
    if dry_run and is_pattern(topic):
        raise typer.BadParameter("--dry-run does not accept a pattern: name one topic")
    position = parse_start(start or "unfinished")
    options = PrintOptions(topic, subscription, type, position, count, no_wait, output, timeout, parse_where(where))

    async def body(client: Client) -> None:
        if not is_pattern(topic):
            await _report_what_exists(client, options, from_given=start is not None, may_create=not dry_run)
        await (_print_backlog(client, options) if dry_run else _consume(client, options))

    run_with_client(server, timeout, body)


async def _report_what_exists(client: Client, options: PrintOptions, *, from_given: bool, may_create: bool) -> None:
    """Warns about possible surprises: a topic that did not exist, or an existing subscription that ignores --from."""
    from magnetar.client import SubscriptionNotFound, TopicNotFound

    try:
        if (await _describe(client, options)).type == "kafka":
            return  # A group of Kafka clients has its own positions.
    except SubscriptionNotFound:
        if not from_given and may_create:
            note(f"subscription {options.subscription} is new, and begins at the oldest unfinished message")
        return
    except TopicNotFound as unknown:
        meant = re.search(r"did you mean (.*?)\? topic=`(.*?)`", str(unknown))
        if may_create:
            hint = f": did you mean {meant[1]}?" if meant and may_be_typo(meant[2], meant[1]) else ""
            note(f"{options.topic} is a new topic{hint}")
        return
    if from_given:
        note(
            f"subscription {options.subscription} exists and continues where it was: --from applies only to a new "
            f"subscription; `magnetar subscriptions seek {options.topic} {options.subscription} --to ...` moves it"
        )


async def _consume(client: Client, options: PrintOptions) -> None:
    from magnetar.client._tooling.consumers import core_of

    is_several = is_pattern(options.topic)
    explaining = nullcontext() if is_several else explaining_reads(client, options.topic, options.subscription)
    async with _opened(client, options) as consumer, explaining:
        printer = Printer(options.shape, partial(_ack, consumer, options.type), name_topics=is_several)
        topics = [(replace(options, topic=part.topic), part) for part in core_of(consumer).by_topic]
        if not topics:
            note(f"no topic matches {options.topic}" + ("" if options.no_wait else " yet: waiting for the first one"))
        unprinted: list[Unprinted] = []
        if options.no_wait:
            unprinted = [Unprinted(one, await _describe(client, one), part) for one, part in topics]
        left = options.count
        batch_messages = BATCH_MESSAGES if options.type is SubscriptionKind.stream else QUEUE_BATCH_MESSAGES
        while left != 0 and not (options.no_wait and all(one.is_empty for one in unprinted)):
            most = batch_messages if left is None else min(left, batch_messages)
            messages = await consumer.receive_batch(
                max_messages=most, timeout=WAIT_S if printer.is_done else READER_LIVES_S
            )
            await printer.print(messages)
            left = None if left is None else left - len(messages)
            if messages:
                for one in unprinted:
                    one.printed(messages)
            elif over := [one for one in unprinted if not one.is_empty and one.may_be_over]:
                # Once all printed messages are acknowledged, the backlog is exactly what was not printed.
                await printer.finish()
                for one in over:
                    one.check(await _describe(client, one.options))
        await printer.finish()


def _opened(client: Client, options: PrintOptions) -> Consumer:
    opened = client.stream_consumer if options.type is SubscriptionKind.stream else client.queue_consumer
    schema = schema_for(options.shape)
    return opened(
        options.topic, subscription=options.subscription, where=dict(options.where), start=options.start, schema=schema
    )


async def _describe(client: Client, options: PrintOptions) -> SubscriptionDescription:
    return await client.admin.subscriptions.describe(options.topic, options.subscription)


def _ack(consumer: Consumer, type: SubscriptionKind, messages: Sequence[Message]) -> dict[int, Awaitable[None]]:
    """Queues the acknowledgements and returns the last acknowledgement of each shard.

    Closing the consumer sends the queued acknowledgements.
    """
    if type is SubscriptionKind.stream:
        # Acknowledgements are cumulative, so the last message of each shard covers the earlier messages.
        last = {message.id.shard: message for message in messages}
        return {shard: cast("StreamConsumer", consumer).ack_up_to(message) for shard, message in last.items()}
    return {message.id.shard: consumer.ack(message) for message in messages}


class Deliveries(Protocol):
    """What a consumer knows of its deliveries."""

    consumer_name: str

    def is_caught_up(self, shard_id: int) -> bool:
        """Returns whether the shard's broker currently has nothing more for this consumer."""


class Unprinted:
    """Tracks what --no-wait still has to print: this consumer's share of the messages stored when the command began.

    A shard is done when the message that was last at that time, or a later message, has been printed. That message may
    never arrive, because another consumer has it or it is already acknowledged. So once the brokers report that they
    have nothing more for this consumer, `check` consults the subscription's description. The brokers' report alone is
    not enough, for two reasons. A broker that has lost the shard without noticing does not know of the newest messages.
    The report also does not say how many messages other consumers hold.

    Attributes:
        _ends: The end offset of each unfinished shard at the time the command began.
    """

    def __init__(self, options: PrintOptions, description: SubscriptionDescription, deliveries: Deliveries) -> None:
        self.options = options
        self._deliveries = deliveries
        self._ends = {cursor.shard: cursor.end_offset for cursor in description.shards if cursor.backlog_messages}
        self._last_came_at = time.monotonic()

    @property
    def is_empty(self) -> bool:
        return not self._ends

    def printed(self, messages: Sequence[Message]) -> None:
        self._last_came_at = time.monotonic()
        for message in messages:
            shard, offset = message.id.shard, message.id.offset
            if offset is not None and offset >= self._ends.get(shard, offset + 2) - 1:
                del self._ends[shard]

    @property
    def may_be_over(self) -> bool:
        """Whether `check` should be called, because nothing more is coming now or nothing came within the timeout."""
        return self._is_overdue or all(map(self._deliveries.is_caught_up, self._ends))

    @property
    def _is_overdue(self) -> bool:
        return time.monotonic() - self._last_came_at >= self.options.timeout_s

    def check(self, description: SubscriptionDescription) -> None:
        """Finishes the shards with nothing left for this consumer. Raises CommandFailed if other shards are overdue."""
        cursors = {cursor.shard: cursor for cursor in description.shards}
        elsewhere = 0
        for shard, end in list(self._ends.items()):
            cursor = cursors.get(shard)
            if cursor is None or cursor.floor >= end or not cursor.backlog_messages:
                del self._ends[shard]
            elif self._is_elsewhere(cursor, description):
                elsewhere += cursor.backlog_messages
                del self._ends[shard]
        if elsewhere:
            note(f"magnetar: not printed, because other consumers have them: {elsewhere:,} messages")
        if self._ends and self._is_overdue:
            left = sum(cursors[shard].backlog_messages for shard in self._ends)
            reasons = "; ".join(description.waiting_for) or "the server gives no reason"
            raise CommandFailed(
                f"{left:,} messages did not arrive within {self.options.timeout_s:g} s: {reasons}", EXIT_TIMEOUT
            )

    def _is_elsewhere(self, cursor: CursorDescription, description: SubscriptionDescription) -> bool:
        """Whether other consumers have the shard's whole backlog."""
        attached = {one.consumer: one for one in description.consumers if one.shard == cursor.shard}
        me = attached.pop(self._deliveries.consumer_name, None)
        if me is None:
            return False  # This consumer is being reattached.
        if self.options.type is SubscriptionKind.stream:
            # One consumer of a shard is active and gets everything.
            return not me.active
        return cursor.backlog_messages <= sum(one.unacked_messages for one in attached.values())


async def _print_backlog(client: Client, options: PrintOptions) -> None:
    """Prints the subscription's backlog through a reader, which changes nothing in the cluster.

    Messages that were acknowledged out of order are also printed, because only the cursors' ack floors are known here.
    """
    from magnetar.client import EARLIEST, MessageId, SubscriptionNotFound

    start: Position = options.start
    floors: dict[int, int] = {}
    where = options.where
    with suppress(SubscriptionNotFound):
        found = await _describe(client, options)
        floors, where = {cursor.shard: cursor.floor for cursor in found.shards}, tuple((found.where or {}).items())
        if options.where not in ((), where):
            raise CommandFailed(f"subscription {options.subscription} was created with another filter: omit --where")
    if floors:
        start = EARLIEST if len(floors) > 1 else MessageId(*next(iter(floors.items())))
    await print_topic(
        client, options.topic, start=start, floors=floors, count=options.count, follow=not options.no_wait,
        shape=options.shape, where=where,
    )  # fmt: skip
