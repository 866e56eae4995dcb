"""Console actions that restore a topic to an earlier time, and the hints that lead to them."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from urllib.parse import urlencode

from magnetar.client import Client, MagnetarError, RestoredTopic
from magnetar.client._tooling.admin import undo_point_if_known
from magnetar.console.actions.action import Changes, Outcome, PageChange, Run, notes
from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import Cell, Section, change_path, command, remark, short, topic_path
from magnetar.text.format import human_bytes, number_of
from magnetar.text.position import parse_time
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
        if point is None:
            return outcome
        source, options = undo_options(short(topic), subscription, point, outcome.undo_scope, is_deleted=is_deleted)
        query = urlencode({"topic": source, **{name: value or "yes" for name, value in options.items()}})
        text = f"To undo this, restore {options.get('subscription', source)}"
        link = replace(remark("", text), href=f"{change_path('/topics', 'restore')}?{query}")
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
            FormField("at", "time", hint="in UTC, such as 2026-12-20 13:00"),
            FormField("as", "name of the new topic", hint="default: the old name, if it is free"),
            FormField("subscription", "subscription", hint="restores only this one, in place if possible"),
            FormField("only", "shards or messages", hint="limits the subscription's restore, such as 7,8:20,9:5-12"),
            FormField("former-filter", "undo only its filter changes", kind="select", choices=("", "yes")),
            FormField("last-positions", "keep the positions of the deletion", kind="select", choices=("", "yes")),
            FormField("merge", "keep the messages of a new topic with the name", kind="select", choices=("", "yes")),
            FormField("hide-from-patterns", "hide the new topic from patterns", kind="select", choices=("", "yes")),
        ]
        return {
            "restore": PageChange("Restore a topic to an earlier time", self._restore, _BACK, fields),
            "restores": PageChange(_PROGRESS[0], self._progress, _BACK),
        }

    async def _restore(self, values: Values, dry_run: bool) -> Outcome:
        topic, at = values.get("topic", "").strip(), parse_time(values.get("at", ""))
        if at is None:
            raise ValueError(f"{values.get('at', '')!r} is not a time: use one such as 2026-12-20 13:00")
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
                _summary(found, "would be"),
                "Restore what is left" if accept else f"Restore {'subscription' if subscription else 'topic'}",
                remarks=notes([*found.problems, *found.notices]),
                command=command("topics", "restore", topic, "--at", time_text(at), "--as", name, *options, *accept),
                chosen={"accept": "".join(accept)},
            )
        accept_loss = bool(values.get("accept"))
        task = self._start(name, lambda one: run(accept_loss=accept_loss, on_progress=one.advance, on_wait=one.wait))
        await asyncio.wait([task], timeout=WAIT_S)
        if not task.done():
            return Outcome(f"{name} is being restored: {self._restores[name].state()}", link=_PROGRESS)
        if isinstance(result := task.result(), str):
            raise ValueError(result)
        link = f"Topic {short(result.topic)}", topic_path(result.topic)
        return Outcome(_summary(result, "was"), remarks=notes(_remarks(result)), link=link)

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
                return str(error)

        restore.task = asyncio.create_task(result())
        return restore.task

    async def _progress(self, _values: Values, _dry_run: bool) -> Outcome:
        rows = [(Cell(name), Cell(restore.state())) for name, restore in self._restores.items()]
        section = Section("", ("new topic", "state"), rows, "You have started no restore in this console.")
        return Outcome("Reload this page to follow the restores", sections=[section])


def _remarks(found: RestoredTopic) -> list[str]:
    advice = [policy_advice(short(found.topic), found.reset_settings)] if found.reset_settings else []
    return [*found.problems, *found.notices, *advice]


def _summary(found: RestoredTopic, verb: str) -> str:
    if found.in_place:
        messages = number_of(found.messages, "message")
        return f"{found.subscriptions[0]} {verb} restored in {short(found.topic)}, with {messages}"
    return f"{short(found.topic)} {verb} created with {_contents(found)}"


def _contents(found: RestoredTopic) -> str:
    scheduled = f", {number_of(found.scheduled_messages, 'scheduled message')}" if found.scheduled_messages else ""
    subscriptions = f"the subscriptions {', '.join(found.subscriptions)}" if found.subscriptions else "no subscription"
    return f"{number_of(found.messages, 'message')} ({human_bytes(found.size_bytes)}){scheduled} and {subscriptions}"
