"""Console actions that restore a topic to an earlier time, and the hints that lead to them."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from magnetar.client import Client, MagnetarError, RestoredTopic, TopicNotFound
from magnetar.client._tooling.admin import undo_point_if_known
from magnetar.console.actions.action import Changes, Outcome, PageChange, Run, notes
from magnetar.console.data.outages import readable
from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import (
    Cell,
    Section,
    change_path,
    command,
    remark,
    restore_path,
    short,
    subscription_path,
    topic_path,
)
from magnetar.text.format import human_bytes, number_of
from magnetar.text.position import parse_past_time
from magnetar.text.undo import policy_advice, time_text, undo_options

WAIT_S = 5.0
"""How long the page waits for a restore. The restore then continues for as long as the console runs."""
RESTORES_MAX = 20
_BACK = "All topics", "/topics"
_PROGRESS = "Progress of restores", change_path("/topics", "restores")


def undoable(client: Client, topic: str, run: Run, subscription: str = "", *, is_deleted: bool = False) -> Run:
    """Adds a link to the outcome of a destructive change, which leads to the restore that undoes it."""

    async def with_link(values: Values, dry_run: bool) -> Outcome:
        point = None if dry_run else await undo_point_if_known(client.admin.topics, topic)
        outcome = await run(values, dry_run)
        if point is None or not outcome.button:  # Without a button, there was nothing to do.
            return outcome
        source, options = undo_options(short(topic), subscription, point, outcome.undo_scope, is_deleted=is_deleted)
        text = "The Undo page lists this change for as long as it can be undone."
        link = replace(remark("", text), href=restore_path(source, options), link_text="Undo this change")
        return replace(outcome, remarks=[*outcome.remarks, link])

    return with_link


@dataclass(slots=True)
class _Restore:
    task: asyncio.Task[RestoredTopic | str] | None = None
    done_bytes: int = 0
    total_bytes: int = 0
    waiting: str = ""

    def advance(self, done_bytes: int, total_bytes: int) -> None:
        self.waiting = self.waiting if done_bytes == self.done_bytes else ""
        self.done_bytes, self.total_bytes = done_bytes, total_bytes

    def wait(self, reason: str) -> None:
        self.waiting = f"; {reason}"

    @property
    def is_running(self) -> bool:
        return self.task is not None and not self.task.done()

    def state(self) -> str:
        if self.task is None or not self.task.done():
            return f"{human_bytes(self.done_bytes)} of {human_bytes(self.total_bytes)} copied{self.waiting}"
        result = "it was interrupted" if self.task.cancelled() else self.task.result()
        if isinstance(result, str):
            return f"failed: {result}"
        return "; ".join([f"restored {number_of(result.messages, 'message')}", *_remarks(result)])


class Restores:
    """The restores that one user has started, by the name of the new topic."""

    def __init__(self, client: Client) -> None:
        self._topics = client.admin.topics
        self._restores: dict[str, _Restore] = {}

    def changes(self) -> Changes:
        fields = [
            FormField("topic", "topic", hint="it may have been deleted"),
            FormField(
                "at", "time", hint="in UTC, such as 13:00 or 5 minutes ago; default: just before its deletion, or now"
            ),
            FormField("as", "name of the new topic", hint="default: the old name, if it is free"),
            FormField("subscription", "subscription", hint="restores only this one, in place if possible"),
            FormField("only", "shards or messages", hint="limits the subscription's restore, such as 7,8:20,9:5-12"),
            FormField("former-filter", "undo only its filter changes", kind="select", choices=("", "yes")),
            FormField("last-positions", "keep the last positions", kind="select", choices=("", "yes")),
            FormField("merge", "keep the messages of a new topic with the name", kind="select", choices=("", "yes")),
            FormField("hide-from-patterns", "hide the new topic from patterns", kind="select", choices=("", "yes")),
        ]
        return {
            "restore": PageChange("Restore a topic to an earlier time", self._restore, _BACK, fields, needs=("topic",)),
            "restores": PageChange(_PROGRESS[0], self._progress, _BACK),
        }

    async def _completed(self, values: Values) -> Values:
        """Fixes the time, because "5 minutes ago" would be a later time when the preview is confirmed."""
        topic, text, now = values.get("topic", "").strip(), values.get("at", "").strip(), datetime.now(UTC)
        at = now if text in ("", "now") else parse_past_time(text, now, lambda _note: None)
        if at is None:
            raise ValueError(f"{text!r} is not a time: use one such as 2026-12-20 13:00, or 5 minutes ago")
        subscription = values.get("subscription", "").strip() or None
        for one in await self._topics.undoable(topic):
            if one.kind == "delete" and one.subscription in (None, subscription):
                if not text or (at >= one.time and not await self._exists(topic)):
                    return {**values, "at": time_text(one.at), "last-positions": "yes"}
                break
        return {**values, "at": time_text(at)}

    async def _exists(self, topic: str) -> bool:
        try:
            await self._topics.describe(topic, open_only=True)
        except TopicNotFound:
            return False
        return True

    async def _restore(self, values: Values, dry_run: bool) -> Outcome:
        values = await self._completed(values) if dry_run else values
        topic, at = values.get("topic", "").strip(), datetime.fromisoformat(values.get("at", ""))
        name = values.get("as", "").strip() or topic
        subscription, hides = values.get("subscription", "").strip() or None, bool(values.get("hide-from-patterns"))
        only, former_filter = values.get("only", "").strip() or None, bool(values.get("former-filter"))
        last_positions, merge = bool(values.get("last-positions")), bool(values.get("merge"))
        run = partial(
            self._topics.restore,
            topic,
            at,
            as_topic=name,
            subscription=subscription,
            hide_from_patterns=hides,
            only=only,
            former_filter=former_filter,
            last_positions=last_positions,
            merge=merge,
        )
        if dry_run:
            found = await run(dry_run=True)
            accept = ["--accept-loss"] if found.problems else []
            options = ["--subscription", subscription] if subscription else ["--hide-from-patterns"] * hides
            options += ["--only", only] if only else ["--former-filter"] * former_filter
            options += ["--last-positions"] * last_positions + ["--merge"] * merge
            return Outcome(
                f"{_summary(found, subscription, 'would be')}, as of {at:%Y-%m-%d %H:%M:%S} UTC",
                "Restore what is left" if accept else f"Restore {'subscription' if subscription else 'topic'}",
                remarks=notes(_remarks(found)),
                command=command("topics", "restore", topic, "--at", time_text(at), "--as", name, *options, *accept),
                chosen={"accept": "".join(accept), "at": values["at"], "last-positions": "yes" * last_positions},
                basis=(found.topic, found.in_place, found.problems, found.reset_settings),
            )
        accept_loss = bool(values.get("accept"))
        task = self._start(name, lambda one: run(accept_loss=accept_loss, on_progress=one.advance, on_wait=one.wait))
        await asyncio.wait([task], timeout=WAIT_S)
        if not task.done():
            return Outcome(f"{name} is being restored: {self._restores[name].state()}", link=_PROGRESS)
        if isinstance(result := task.result(), str):
            raise ValueError(result)
        link = f"Topic {short(result.topic)}", topic_path(result.topic)
        if subscription in result.subscriptions:
            link = f"{subscription} in {short(result.topic)}", subscription_path(result.topic, subscription)
        return Outcome(_summary(result, subscription, "was"), remarks=notes(_remarks(result)), link=link)

    def _start(
        self, name: str, run: Callable[[_Restore], Awaitable[RestoredTopic]]
    ) -> asyncio.Task[RestoredTopic | str]:
        if name in self._restores and self._restores[name].is_running:
            raise ValueError(f"{name} is already being restored: {self._restores[name].state()}")
        if len(self._restores) >= RESTORES_MAX:
            self._restores = {other: one for other, one in self._restores.items() if one.is_running}
        restore = self._restores[name] = _Restore()

        async def result() -> RestoredTopic | str:
            try:
                return await run(restore)
            except MagnetarError as error:
                return readable(error)

        restore.task = asyncio.create_task(result())
        return restore.task

    async def _progress(self, _values: Values, _dry_run: bool) -> Outcome:
        rows = [(Cell(name), Cell(restore.state())) for name, restore in self._restores.items()]
        section = Section("", ("new topic", "state"), rows, "You have started no restore in this console.")
        return Outcome("Reload this page to follow the restores", sections=[section])


def _remarks(found: RestoredTopic) -> list[str]:
    advice = [policy_advice(short(found.topic), found.reset_settings)] if found.reset_settings else []
    return [*found.problems, *found.notices, *advice]


def _summary(found: RestoredTopic, subscription: str | None, verb: str) -> str:
    if found.in_place:
        messages = number_of(found.messages, "message")
        return f"{found.subscriptions[0]} {verb} restored in {short(found.topic)}, with {messages}"
    if subscription and found.messages:
        messages = number_of(found.messages, "message")
        return f"The new topic {short(found.topic)} {verb} created with the {messages} that {subscription} has lost"
    return f"{short(found.topic)} {verb} created with {_contents(found)}"


def _contents(found: RestoredTopic) -> str:
    scheduled = f", {number_of(found.scheduled_messages, 'scheduled message')}" if found.scheduled_messages else ""
    subscriptions = f"the subscriptions {', '.join(found.subscriptions)}" if found.subscriptions else "no subscription"
    return f"{number_of(found.messages, 'message')} ({human_bytes(found.size_bytes)}){scheduled} and {subscriptions}"
