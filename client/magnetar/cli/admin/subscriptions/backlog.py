"""`magnetar subscriptions peek`, `locate` and `skip`: inspect and skip the backlog of a subscription."""

import enum
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_USAGE,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    SubscriptionArgument,
    TimeoutOption,
    TopicArgument,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, emit_table, note, plain
from magnetar.cli.framework.position import parse_position
from magnetar.cli.framework.undo_hint import UndoHint
from magnetar.text.message_json import described
from magnetar.text.skips import skipped_text
from magnetar.text.undo import skip_scope

if TYPE_CHECKING:
    from magnetar.client import Client, MessageLocation, PeekedMessage, SkipResult
    from magnetar.client._tooling.admin import MessageState

SHOWN_MAX = 60
"""The maximum number of payload characters shown in the table."""


class State(enum.StrEnum):
    waiting = "waiting"
    pending = "pending"
    delayed = "delayed"


def peek(
    topic: TopicArgument,
    subscription: SubscriptionArgument,
    state: Annotated[
        State | None,
        typer.Option(
            help=(
                "Show only messages in this state: waiting (not delivered), pending (delivered but not acknowledged) "
                "or delayed (to be redelivered later)."
            )
        ),
    ] = None,
    count: Annotated[int, typer.Option("--count", "-n", "-c", min=1, help="Number of messages to show.")] = 10,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the unacknowledged messages of a subscription and their states, without consuming them."""

    async def body(client: Client) -> Sequence[PeekedMessage]:
        wanted: MessageState | None = None if state is None else state.value
        return await client.admin.subscriptions.peek(topic, subscription, state=wanted, count=count)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(
            [
                {**described(one.message), "state": one.state, "consumer": one.consumer, "due": plain(one.due)}
                for one in found
            ]
        )
        return
    emit_table(
        ["id", "state", "consumer", "due", "deliveries", "published", "key", "payload"],
        [
            (
                str(one.message.id), one.state, one.consumer, _time(one.due), one.message.redelivery_count,
                _time(one.message.publish_time), _text(one.message.key), _text(one.message.payload),
            )
            for one in found
        ],
    )  # fmt: skip


def locate(
    id: Annotated[str, typer.Argument(metavar="ID", help="The message id, such as 7:88123.")],
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Finds a message by its id, and shows its topic and its state in each subscription."""

    async def body(client: Client) -> MessageLocation:
        from magnetar.client import MessageId

        return await client.admin.subscriptions.locate(MessageId.parse(id))

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(found), "id": str(found.id)})
        return
    print(f"{found.topic}{'' if found.stored else ', deleted: every subscription had acknowledged it'}")
    emit_table(
        ["subscription", "state", "consumer", "due", "waiting before it"],
        [(one.subscription, one.state, one.consumer, _time(one.due), one.before) for one in found.subscriptions],
    )


def _time(time: datetime | None) -> str | None:
    return None if time is None else time.strftime("%Y-%m-%d %H:%M:%S")


def _text(value: str | bytes | None) -> str | None:
    """Returns the start of a value as text. Bytes that are not valid text are shown as a Python literal."""
    if value is None:
        return None
    shown = value[: 4 * SHOWN_MAX]
    if isinstance(shown, bytes):
        try:
            shown = shown.decode() if len(shown) == len(value) else shown.decode(errors="ignore")
        except UnicodeDecodeError:
            shown = repr(shown)
    return shown if len(shown) <= SHOWN_MAX else shown[: SHOWN_MAX - 3] + "..."


def skip(
    topic: TopicArgument,
    subscription: SubscriptionArgument,
    count: Annotated[
        int | None, typer.Option("--count", "-n", "-c", min=1, help="Skip this number of messages, the oldest first.")
    ] = None,
    until: Annotated[str | None, typer.Option(help="Skip messages published before this ISO 8601 time.")] = None,
    id: Annotated[str | None, typer.Option("--id", help="Skip the message with this id, as `peek` shows it.")] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Acknowledges messages without delivering them, and tells the Python workers that are handling some of them."""
    if [count, until, id].count(None) != 2:
        raise CommandFailed("select the messages with exactly one of --count, --until and --id", EXIT_USAGE)
    time = None if until is None else _parse_time(until)

    undo = UndoHint(topic, dry_run, subscription)

    async def body(client: Client) -> tuple[SkipResult, Mapping[str, str]]:
        from magnetar.client import MessageId
        from magnetar.client._tooling.admin import skip_messages

        message_id = None if id is None else MessageId.parse(id)
        await undo.prepare(client)
        skipped, ranges = await skip_messages(client, topic, subscription, count, time, message_id, dry_run=dry_run)
        return skipped, skip_scope(ranges)

    messages, scope = run_with_client(server, timeout, body)
    if output is Output.json:
        states = {"waiting": messages.waiting, "running": messages.running, "finished": messages.finished}
        emit_json({"topic": topic, "subscription": subscription, "messages": messages, **states, "dry_run": dry_run})
    else:
        note(f"{'would skip' if dry_run else 'skipped'} {skipped_text(messages, subscription, dry_run=dry_run)}")
    if messages:
        undo.show(scope=scope)


def _parse_time(text: str) -> datetime:
    position = parse_position(text, message_ids=False)
    if not isinstance(position, datetime):
        raise CommandFailed(f"--until needs a time such as 2013-01-31T12:00:00Z: {text!r}", EXIT_USAGE)
    return position
