"""Notices rows that the pipeline's subscription has passed without it, because of a seek, a skip, a TTL or a quota.

All of these raise the subscription's floor. The pipeline acknowledges only rows that it no longer needs, so a floor
beyond such a row shows a loss, unless the broker says that the offsets had no rows (see `gaps.py`).

The pipeline counts the rows, continues without them, and remembers their offsets. If the subscription is moved back, it
processes them and no others (see `_state/progress.py`).

The broker forgets aborted transactions when the topic deletes their messages, so the positions move past them without
waiting for a later row.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

from magnetar.client import (
    Client,
    Message,
    NotAuthorized,
    OperationRefused,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.client._tooling.admin import aborted_ranges, offset_causes
from magnetar.pipelines._runtime.recovery.gaps import Causes, missing_in, without_rows
from magnetar.pipelines._runtime.recovery.repairs import (
    InputChanged,
    advice_on_windows,
    closed_windows,
    count_missing,
    first_needed,
    needed_by_windows,
    steps_with_windows,
)
from magnetar.pipelines._runtime.rows import by_batch
from magnetar.pipelines._runtime.steps import StepsOfRun
from magnetar.pipelines._state.cursors import describe_all_shards
from magnetar.pipelines._state.deferred_rows import pass_deferred
from magnetar.pipelines._state.progress import (
    MISSED_MAX,
    Progress,
    count_within,
    note_seen,
    progress_in,
    put_position,
    seen_of,
)
from magnetar.pipelines._state.store import PipelineState, names_in
from magnetar.pipelines._state.windows import put_needed_row
from magnetar.pipelines.pipeline import Pipeline

SKIPPED = "{:,} rows were deleted, or skipped by a seek, before this pipeline read them"

Gaps = dict[tuple[str, int], list[tuple[int, int, int]]]
"""For each shard's gaps: the index of the message that follows, the first offset, and the end offset."""


class Skipped(NamedTuple):
    """Rows of one shard that the pipeline has missed.

    Attributes:
        unread: The first offset that it has not processed.
        floor: The offset at which the subscription continues.
        rows: Their number, which is 0 if the offsets had no rows.
        remedy: What the operator can do.
    """

    topic: str
    shard: int
    unread: int
    floor: int
    rows: int
    remedy: str


class SkippedRows:
    """The checks of one instance. The methods raise the errors of the client."""

    def __init__(
        self, client: Client, pipeline: Pipeline, state: PipelineState, steps: StepsOfRun, report: Callable[[str], None]
    ) -> None:
        self._client, self._pipeline, self._state, self._steps, self._report = client, pipeline, state, steps, report
        self._subscription = names_in(state, pipeline.name)[1]
        self._checked: dict[tuple[str, int], int] = {}
        """The last floor of each shard that `check_floors` has examined."""
        self._passed_over: dict[tuple[str, int], range] = {}
        """The aborted offsets that follow the last received message of each shard, as far as they were passed."""

    async def check_start(self) -> None:
        """Compares the positions with the subscriptions. Call it before the steps have received a row."""
        for topic in self._pipeline.topics:
            floors = await self._floors(topic)
            await self._move_back(topic, floors)
            known, has_run = progress_in(self._state, topic), seen_of(self._state, topic) is not None
            found = []
            for shard, floor in floors.items():
                if shard in known or has_run:
                    unread = known[shard].next if shard in known else 0
                    needed = first_needed(self._pipeline, self._state, topic, shard, unread)
                    if shard in known and known[shard].first == unread:
                        needed = unread  # Windows have no row of the shard. They name offset 0 even in a child shard.
                    found.append(await self._examine(topic, shard, needed, unread, floor))
            self.accept([one for one in found if one is not None], refills_windows=True)
            note_seen(self._state, topic, floors, is_compacted=topic in self._steps.compacted)
            self._checked |= {(topic, shard): floor for shard, floor in floors.items()}

    async def check_floors(self, floors: Mapping[tuple[str, int], int]) -> None:
        """Finds a loss that no message follows. All received messages must have been processed."""
        for (topic, shard), floor in floors.items():
            if floor > max(self._checked.get((topic, shard), 0), self._steps.next_in(topic, shard)):
                self._checked[topic, shard], unread = floor, self._unread(topic, shard)
                if (found := await self._examine(topic, shard, unread, unread, floor)) is not None:
                    self.accept([found])

    async def pass_aborted(self, ends: Mapping[tuple[str, int], int] | None = None) -> None:
        """Continues after aborted messages that no row has followed. Fetches the end offsets unless they are given."""
        if ends is None:
            ends = {
                (topic, one.shard): one.end_offset
                for topic in self._pipeline.topics
                for one in (await describe_all_shards(self._client, topic, self._subscription)).shards
            }
        for (topic, shard), end in ends.items():
            unread, received = self._unread(topic, shard), self._steps.received_to(topic, shard)
            first = unread if received is None else min(received, unread)  # Windows read their rows again.
            passed = self._passed_over.get((topic, shard))
            if passed is not None and passed.start == received and passed.stop >= end:
                continue
            for aborted in await self._first_aborted(topic, shard, range(first, end)):
                if unread in aborted:
                    self.accept([Skipped(topic, shard, unread, aborted.stop, 0, "")])
                if aborted.start <= unread:
                    self._steps.pass_over(topic, shard, aborted)
                if aborted.start == received:
                    self._passed_over[topic, shard] = aborted

    async def among(self, messages: Sequence[Message]) -> dict[int, Skipped]:
        """Returns the losses before these messages, by the index of the message that follows each.

        Raises:
            InputChanged: The subscription delivers rows that the pipeline has missed.
        """
        gaps: Gaps = {}
        following, absent, at = dict[tuple[str, int], int](), dict[tuple[str, int], list[range]](), 0
        for some in by_batch(messages):
            place, offsets = (some[0].topic, some[0].batch.shard), some[0].batch.offsets
            first, unread = offsets[some[0].index], following.get(place) or self._unread(*place)
            skipped_to = self._steps.progress(*place).skipped_to
            if first < skipped_to and (await self._floors(place[0])).get(place[1], skipped_to) < skipped_to:
                raise InputChanged
            if first > unread:
                gaps.setdefault(place, []).append((at, unread, first))
            following[place] = max(unread, offsets[some[-1].index] + 1)
            if following[place] - unread > len(some) and not self._steps.is_sparse(*place):
                edges = pairwise([unread - 1, *(one for one in offsets[some[0].index :][: len(some)] if one >= unread)])
                absent.setdefault(place, []).extend(range(low + 1, high) for low, high in edges if high > low + 1)
            at += len(some)
        self._steps.without_rows = harmless = {
            place: without_rows(await self._causes(*place, some)) for place, some in absent.items()
        }
        found: dict[int, Skipped] = {}
        for place, some_gaps in gaps.items():
            open_gaps = [
                one for one in some_gaps if count_within(harmless.get(place, ()), range(*one[1:])) < one[2] - one[1]
            ]
            floor = (await self._floors(place[0])).get(place[1], 0) if open_gaps else 0
            passed = [one for one in open_gaps if one[1] < floor]
            for at, unread, end in passed[-1 if self._steps.is_sparse(*place) else -MISSED_MAX :]:
                if (skipped := await self._examine(*place, unread, unread, min(end, floor))) is not None:
                    found[at] = skipped
        return found

    def accept(self, losses: Sequence[Skipped], *, refills_windows: bool = False) -> None:
        """Continues after these rows, and reports them. The steps must have processed all earlier rows."""
        if not losses:
            return
        self._steps.save()
        for topic, shard, unread, floor, rows, _ in losses:
            progress = progress_in(self._state, topic).get(shard, Progress(unread, unread))
            if not rows:
                moved = progress.at(max(floor, progress.next))
                self._store(topic, shard, moved if progress.first < progress.next else replace(moved, first=moved.next))
                for step, row in needed_by_windows(self._pipeline, self._state, topic, shard).items():
                    if refills_windows and unread <= row.offset < floor:
                        put_needed_row(self._state, step, shard, row._replace(offset=floor))
                continue
            closed = closed_windows(self._pipeline, self._state, topic)
            self._store(topic, shard, progress.at(max(unread, progress.next)).after_loss(floor, rows, closed))
            self._steps.count_missing(rows)
            if refills_windows:
                pass_deferred(self._state, topic, shard, floor)
            for step, row in needed_by_windows(self._pipeline, self._state, topic, shard).items():
                if refills_windows and row.offset < floor:  # The next start must not count the rows again.
                    put_needed_row(self._state, step, shard, row._replace(offset=floor))
        if missing := sum(one.rows for one in losses):
            self._report(SKIPPED.format(missing))
        for remedy in dict.fromkeys(one.remedy for one in losses if one.rows):
            self._report(remedy)

    async def _causes(self, topic: str, shard: int, gaps: Sequence[range], *, counts_stored: bool = False) -> Causes:
        with suppress(SubscriptionNotFound, TopicNotFound):
            return await offset_causes(
                self._client, topic, self._subscription, shard, gaps, counts_stored=counts_stored
            )
        return []

    async def _first_aborted(self, topic: str, shard: int, offsets: range) -> list[range]:
        """Does not ask about a compacted topic, in which no gap counts as a loss by itself."""
        if topic not in self._steps.compacted:
            with suppress(SubscriptionNotFound, TopicNotFound):
                return await aborted_ranges(self._client, topic, self._subscription, shard, offsets, only_first=True)
        return []

    def _unread(self, topic: str, shard: int) -> int:
        seen = None if (following := self._steps.next_in(topic, shard)) else seen_of(self._state, topic)
        return following if seen is None else seen.floors.get(str(shard), 0)

    def _store(self, topic: str, shard: int, progress: Progress) -> None:
        put_position(self._state, topic, shard, progress)
        self._steps.reload(topic, shard)

    async def _floors(self, topic: str) -> dict[int, int]:
        found = await describe_all_shards(self._client, topic, self._subscription)
        return {one.shard: one.floor for one in found.shards}

    async def _move_back(self, topic: str, floors: Mapping[int, int]) -> None:
        """Returns to the missed rows that the subscription delivers now."""
        returned, closed = 0, list[Mapping[str, int]]()
        for shard, progress in progress_in(self._state, topic).items():
            if (floor := floors.get(shard, progress.skipped_to)) < progress.skipped_to:
                self._store(topic, shard, after := progress.moved_back(floor))
                returned, closed = returned + progress.lost - after.lost, [*closed, progress.closed]
                for step in steps_with_windows(self._pipeline, topic):  # It refills its windows from the floor.
                    put_needed_row(self._state, step.name, shard, None)
            elif progress.done and shard in floors and not await self._has_rows_before_end(topic, shard, progress):
                self._store(topic, shard, replace(progress.at(progress.done[-1][1]), time=0))
        if returned:
            count_missing(self._state, -returned)
            self._report(f"{returned:,} missing rows of {topic} have returned, and are processed now")
        if advice := await advice_on_windows(self._client, self._pipeline, self._state, topic, closed):
            self._report(advice)

    async def _has_rows_before_end(self, topic: str, shard: int, progress: Progress) -> bool:
        """No message would make the position pass a `done` range that ends with gaps."""
        causes = await self._causes(topic, shard, [gap := range(progress.next, progress.done[-1][1])])
        return bool(missing_in(gap, causes, is_sparse=False, trims_superseded=True).rows)

    async def _examine(self, topic: str, shard: int, needed: int, unread: int, floor: int) -> Skipped | None:
        """Returns None unless the offsets from `needed` up to the floor had rows, or only messages that are no loss."""
        if floor <= needed:
            return None
        with suppress(NotAuthorized, TopicNotFound):
            description = await self._client.admin.topics.describe(topic)
            shards = {one.shard: one for one in description.shards}
            if (own := shards.get(shard)) is None:
                return None
            if not unread:  # A child shard begins at the end of its parents.
                ends = (shards[one].end_offset if one in shards else own.start_offset for one in own.parents)
                needed = unread = min(floor, max(ends, default=0))
            gap, is_sparse = range(needed, floor), self._steps.is_sparse(topic, shard)
            causes = await self._causes(topic, shard, [gap], counts_stored=is_sparse)
            (has_ttl, drops), is_compacted = await self._drop_rules(topic), topic in self._steps.compacted
            rows, are_gone = missing_in(gap, causes, is_sparse=is_sparse, trims_superseded=is_compacted and not drops)
            if rows:
                position = f"{shard}:{needed}" if len(shards) == 1 and not are_gone else "earliest"
                remedy = self._remedy(topic, position, has_ttl=has_ttl, is_trimmed=are_gone)
                return Skipped(topic, shard, unread, floor, rows, remedy)
            if unread < floor and not is_compacted:
                return Skipped(topic, shard, unread, floor, 0, "")
        return None

    async def _drop_rules(self, topic: str) -> tuple[bool, bool]:
        """Returns whether the topic has a TTL, and whether that or its quota drops messages."""
        with suppress(NotAuthorized, OperationRefused):
            policy = await self._client.admin.topics.policy(topic)
            return bool(policy.ttl), bool(policy.ttl or (policy.quota_bytes and policy.quota_action == "drop-oldest"))
        return False, False

    def _remedy(self, topic: str, position: str, *, has_ttl: bool, is_trimmed: bool) -> str:
        if is_trimmed:
            return (
                f"{topic} has deleted such rows, so the results cannot be repaired: to keep rows in future, run "
                f"`magnetar topics policy {topic} --retention 3650d`"
            )
        ending = f"`magnetar topics policy {topic} --ttl 0`, because the TTL drops them, and " if has_ttl else ""
        return (
            f"{topic} still has the rows: to process them, run {ending}`magnetar subscriptions seek {topic} "
            f"{self._subscription} --to {position}`, which repeats no result"
        )
