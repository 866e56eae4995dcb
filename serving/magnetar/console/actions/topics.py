"""Console actions for a topic: create, publish, split, merge, republish dead letters and delete."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from magnetar.client import Client, CutDescription, TopicNotFound
from magnetar.console.actions.action import Changes, Outcome, PageChange, notes, positive_number, whole_number
from magnetar.console.actions.policy import policy_change
from magnetar.console.actions.publishing import publish_change
from magnetar.console.actions.undo import undoable
from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import Cell, Piece, Remark, Section, command, number, short, topic_path
from magnetar.text.format import human_bytes, number_of
from magnetar.text.topic_users import users_of
from magnetar.text.undo import deleted_messages
from magnetar.wire.names import REDRIVE

REDRIVEN_MAX = 10_000
"""Maximum number of dead letters that are republished while the page waits."""


def topic_list_changes(client: Client) -> Changes:
    async def create(values: Values, dry_run: bool) -> Outcome:
        name, count = values.get("name", "").strip(), whole_number(values, "count")
        unit = "partition" if values.get("layout") == "partitions" else "shard"
        count = 1 if count is None else count
        shards, partitions = (count, None) if unit == "shard" else (None, count)
        found = await client.admin.topics.create(name, shards=shards, partitions=partitions, dry_run=dry_run)
        return Outcome(
            f"{short(found.topic)} {'would be' if dry_run else 'was'} created with {number_of(count, unit)}",
            "Create topic",
            command=command("topics", "create", name, f"--{unit}s", str(count)),
            link=(f"Topic {short(found.topic)}", topic_path(found.topic)),
        )

    hint = "shards can split and merge; partitions are fixed, as Kafka clients require"
    fields = [
        FormField("name", "name", hint="such as orders, or tenant/namespace/orders"),
        FormField("layout", "layout", "shards", "select", hint, ("shards", "partitions")),
        FormField("count", "number of shards or partitions", "1", "number"),
    ]
    return {"create": PageChange("Create a topic", create, ("All topics", "/topics"), fields)}


def topic_changes(client: Client, topic: str) -> Changes:
    return _TopicActions(client, topic).changes()


class _TopicActions:
    def __init__(self, client: Client, topic: str) -> None:
        self._client = client
        self._topics = client.admin.topics
        self._topic = topic
        self._name = short(topic)
        self._back = (f"Topic {self._name}", topic_path(topic))

    def changes(self) -> Changes:
        return {
            "publish": publish_change(self._client, self._topic, self._back),
            "split": PageChange(
                f"Split a shard of {self._name}",
                self.split,
                self._back,
                [
                    FormField("shard", "shard", kind="number", hint="default: the busiest shard"),
                    FormField(
                        "parts", "number of new shards", "2", "number", hint="each gets an equal share of the traffic"
                    ),
                    FormField("key", "key to isolate", hint="optional: gives this key its own shard"),
                ],
            ),
            "merge": PageChange(
                f"Merge shards of {self._name}",
                self.merge,
                self._back,
                [FormField("shards", "shards", hint="ids of adjacent shards, such as 7 9")],
            ),
            "policy": policy_change(self._client, self._topic, self._back),
            "redrive": PageChange(
                f"Republish dead letters from {self._name}",
                self.redrive,
                self._back,
                [
                    FormField(
                        "count", "number of messages", kind="number", hint=f"oldest first, at most {REDRIVEN_MAX:,}"
                    ),
                    FormField("reason", "reason contains", hint="default: any reason"),
                    FormField("ids", "ids", hint="instead of a reason, such as 7:42 7:45"),
                    FormField("to", "target topic", hint="default: each message's original topic"),
                ],
                needs=(),
            ),
            "delete": PageChange(
                f"Delete {self._name}",
                undoable(self._client, self._topic, self.delete, is_deleted=True),
                self._back,
                typed=self._name,
            ),
        }

    async def split(self, values: Values, dry_run: bool) -> Outcome:
        shard, key = whole_number(values, "shard"), values.get("key") or None
        parts = positive_number(values, "parts", least=2) or 2
        if dry_run or key is not None:
            cut = await self._topics.split(self._topic, shard, parts=parts, key=key, dry_run=dry_run)
        else:  # The boundaries follow the traffic, which has changed since the preview.
            cut = await self._topics.split(self._topic, shard, at=[*map(int, values.get("slots", "").split())])
        chosen = {"shard": str(cut.parents[0].shard), "slots": " ".join(str(one.slots[0]) for one in cut.children[1:])}
        options = ["--parts", str(parts)] if key is None else ["--key", key]
        words = command("topics", "split", self._name, "--shard", chosen["shard"], *options)
        return replace(_reshard_outcome(cut, "split", words, dry_run=dry_run), chosen=chosen)

    async def merge(self, values: Values, dry_run: bool) -> Outcome:
        shards = values.get("shards", "").replace(",", " ").split()
        if len(shards) < 2 or not all(map(str.isdecimal, shards)):
            raise ValueError("enter at least two adjacent shards, such as 7 9")
        cut = await self._topics.merge(self._topic, map(int, shards), dry_run=dry_run)
        options = [word for shard in shards for word in ("--shard", shard)]
        return _reshard_outcome(cut, "merge", command("topics", "merge", self._name, *options), dry_run=dry_run)

    async def redrive(self, values: Values, dry_run: bool) -> Outcome:
        to = values.get("to", "").strip() or None
        count = min(positive_number(values, "count") or REDRIVEN_MAX, REDRIVEN_MAX)
        reason, ids = values.get("reason") or None, values.get("ids", "").replace(",", " ").split()
        try:
            await self._topics.describe(to or self._topic, open_only=True)
        except TopicNotFound:
            raise ValueError(f"the topic {to or self._name} does not exist: check its name") from None
        done = await self._topics.redrive(
            self._topic, to=to, count=count, reason=reason, ids=ids or None, dry_run=dry_run
        )
        nothing = "There are no dead letters." if reason is None else "No dead letter has this reason."
        rows = [(Cell(short(one.topic)), Cell(one.subscription or "all"), number(one.messages)) for one in done.targets]
        targets = Section("", ("topic", "subscription", "messages"), rows, nothing)
        letters = number_of(done.messages, "dead letter")
        options = ["--count", str(count), *(["--to", to] if to else []), *(["--reason", reason] if reason else [])]
        options += [word for id in ids for word in ("--id", id)]
        return Outcome(
            f"{letters} would be republished" if dry_run else f"Republished {letters}",
            f"Republish {letters}" if done.messages else "",
            [targets],
            command=command("topics", "redrive", self._name, *options),
            chosen={"count": str(done.messages)},
            basis=await self._handled_letters() if dry_run else None,
        )

    async def _handled_letters(self) -> list[tuple[int, int]]:
        """If someone else republishes or skips letters after the preview, other letters are the oldest."""
        shards = (await self._client.admin.subscriptions.describe(self._topic, REDRIVE)).shards
        return sorted((one.shard, one.floor + one.acked_above_floor) for one in shards)

    async def delete(self, _values: Values, dry_run: bool) -> Outcome:
        deleted = await self._topics.delete(self._topic, dry_run=dry_run)
        what = f"{deleted_messages(deleted)} ({human_bytes(deleted.bytes)}) and all its subscriptions"
        text = f"{self._name} {'would be' if dry_run else 'was'} deleted, along with {what}"
        if not dry_run:
            return Outcome(text, "Delete topic", link=("All topics", "/topics"))
        users = [one[:1].upper() + one[1:] for one in await users_of(self._client, self._topic)]
        shards = (await self._topics.describe(self._topic, open_only=True)).shards
        subscriptions = await self._client.admin.subscriptions.list(self._topic, open_only=True)
        return Outcome(
            text,
            "Delete topic",
            remarks=[Remark("warn", [Piece(one)]) for one in users],
            command=command("topics", "delete", self._name),
            basis=([one.shard for one in shards], [one.subscription for one in subscriptions]),
        )


def _reshard_outcome(cut: CutDescription, verb: str, words: str, *, dry_run: bool) -> Outcome:
    def parts(found: Sequence[Any], kind: str) -> list[tuple[Cell, ...]]:
        return [
            (
                Cell(kind),
                Cell("new" if one.shard is None else str(one.shard)),
                Cell(f"{one.slots[0]} to {one.slots[1]}"),
                Cell(
                    "-" if one.share is None else f"{100 * one.share:.0f}",
                    "%" * (one.share is not None),
                    is_number=True,
                ),
            )
            for one in found
        ]

    rows = [*parts(cut.parents, "before"), *parts(cut.children, "after")]
    if dry_run:
        text = f"The topic stays available during the {verb}, and messages with the same key stay in order"
    else:
        text = f"The {verb} is complete. Producers paused for {1000 * cut.paused_s:.0f} ms"
    section = Section("", ("", "shard", "key hash range", "share of traffic"), rows)
    return Outcome(
        text, f"{verb.capitalize()} {'shard' if verb == 'split' else 'shards'}", [section], notes(cut.notices), words
    )
