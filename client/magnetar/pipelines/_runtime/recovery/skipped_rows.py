"""Notices rows that the pipeline's subscription has passed without it, because of a seek, a skip, a TTL or a quota.

All of these raise the subscription's floor. The pipeline acknowledges only rows that it no longer needs, so a floor
beyond such a row shows a loss. In a compacted topic, the floor also passes superseded messages. There, a loss shows in
the messages that the topic still stores below the floor.

The pipeline counts the rows, continues without them, and remembers their offsets. If the subscription is moved back, it
processes them and no others (see `_state/progress.py`).

The subscription also passes the dead letters that were republished for another subscription. They repeat earlier rows,
so they are no loss. Neither are the messages of aborted transactions, which the broker names on request. It forgets
them when the topic deletes them, so the positions move past them without waiting for a later row. A gap of unknown
cause counts as a loss.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import NamedTuple

from magnetar.client import (
    LATEST,
    Client,
    InvalidArgument,
    Message,
    NotAuthorized,
    OperationRefused,
    SubscriptionNotFound,
    TopicDescription,
    TopicNotFound,
)
from magnetar.client._tooling.admin import aborted_ranges, describe_former_shards
from magnetar.client._tooling.consumers import is_republished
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
        rows: Their number, which is 0 if the offsets hold only republished dead letters and aborted messages.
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
        self._looked_up: set[str] = set()
        """The topics for which the steps know the gaps of a restore."""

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
            for aborted in await self._aborted(topic, shard, range(first, end), only_first=True):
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
        following, at = dict[tuple[str, int], int](), 0
        for some in by_batch(messages):
            place, offsets = (some[0].topic, some[0].batch.shard), some[0].batch.offsets
            first, unread = offsets[some[0].index], following.get(place) or self._unread(*place)
            skipped_to = self._steps.progress(*place).skipped_to
            if first < skipped_to and (await self._floors(place[0])).get(place[1], skipped_to) < skipped_to:
                raise InputChanged
            if first > unread:
                gaps.setdefault(place, []).append((at, unread, first))
            following[place] = max(unread, offsets[some[-1].index] + 1)
            if following[place] - unread > len(some):
                await self._look_up_gaps(place[0])
            at += len(some)
        gaps = await self._without_aborted(gaps)
        floors = {topic: await self._floors(topic) for topic in {topic for topic, _ in gaps}}
        found: dict[int, Skipped | None] = {}
        for (topic, shard), all_gaps in gaps.items():
            floor = floors[topic].get(shard, 0)
            ranges = [range(unread, end) for _, unread, end in all_gaps]
            copies = await self._republished(topic, shard, ranges, self._steps.aborted[topic, shard])
            found |= {at: copies[unread] for at, unread, _ in all_gaps if unread in copies}
            passed = [one for one in all_gaps if one[1] < floor and one[1] not in copies]
            for at, unread, end in passed[-1 if self._steps.is_sparse(topic, shard) else -MISSED_MAX :]:
                found[at] = await self._examine(topic, shard, unread, unread, min(end, floor))
        return {at: found[at] for at in sorted(found) if found[at] is not None}  # type: ignore[misc]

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

    async def _aborted(self, topic: str, shard: int, offsets: range, *, only_first: bool = False) -> list[range]:
        """Does not ask about a compacted topic, in which no gap counts as a loss by itself."""
        if topic not in self._steps.compacted:
            with suppress(SubscriptionNotFound, TopicNotFound):
                return await aborted_ranges(
                    self._client, topic, self._subscription, shard, offsets, only_first=only_first
                )
        return []

    async def _without_aborted(self, gaps: Gaps) -> Gaps:
        """Tells the steps the aborted offsets in these gaps, and returns the gaps that have other offsets too."""
        self._steps.aborted = aborted = {
            place: await self._aborted(*place, range(some[0][1], some[-1][2])) for place, some in gaps.items()
        }
        others = {
            place: [
                (at, low, high) for at, low, high in some if count_within(aborted[place], range(low, high)) < high - low
            ]
            for place, some in gaps.items()
        }
        return {place: some for place, some in others.items() if some}

    async def _look_up_gaps(self, topic: str) -> None:
        """Finds the gaps that a restore has left by dividing the messages of one shard among several."""
        if topic in self._looked_up or topic in self._steps.compacted:
            return
        with suppress(InvalidArgument, NotAuthorized, OperationRefused):
            copied = (
                await describe_former_shards(self._client.admin.topics, topic, await self._floors(topic))
            ).restored
            targets = Counter(one.former_id for one in copied)
            ends = [(one.end_offset + one.shift, one.shard_id) for one in copied if targets[one.former_id] > 1]
            for end, shard in sorted(ends):
                self._steps.merged_to[topic, shard] = end
        self._looked_up.add(topic)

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
        description = await self._client.admin.topics.describe(topic)
        return bool(await self._stored(description, shard, range(progress.next, progress.done[-1][1]), limit=1))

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
            aborted = await self._aborted(topic, shard, range(needed, floor))
            has_ttl, drops = await self._drop_rules(topic)
            is_sparse, is_trimmed = self._steps.is_sparse(topic, shard), own.start_offset > needed
            rows = await self._stored(description, shard, range(needed, floor), limit=floor if is_sparse else 1)
            # Compaction also deletes the start of a shard, but only messages that later ones have superseded.
            is_trimmed = is_trimmed and (drops or topic not in self._steps.compacted)
            if is_trimmed:
                rows += min(floor, own.start_offset) - needed
            if rows:
                position = f"{shard}:{needed}" if len(shards) == 1 and not is_trimmed else "earliest"
                remedy = self._remedy(topic, position, has_ttl=has_ttl, is_trimmed=is_trimmed)
                rows = rows if is_sparse else floor - needed - sum(map(len, aborted))
                return Skipped(topic, shard, unread, floor, rows, remedy)
            return (await self._republished(topic, shard, [range(unread, floor)], aborted)).get(unread)
        return None

    async def _republished(
        self, topic: str, shard: int, gaps: Sequence[range], aborted: Sequence[range]
    ) -> dict[int, Skipped]:
        """Returns the gaps that hold only republished dead letters and aborted messages, by their first offset.

        The gaps are in ascending order. The search ends at the first missed row, because many more may follow.
        """
        if not (gaps := [gap for gap in gaps if gap]) or topic in self._steps.compacted:
            return {}
        starts, copies = [gap.start for gap in gaps], Counter({gap: count_within(aborted, gap) for gap in gaps})
        with suppress(NotAuthorized, TopicNotFound):
            description = await self._client.admin.topics.describe(topic)
            async with aclosing(self._read(description, shard, range(starts[0], gaps[-1].stop))) as stored:
                async for offset, is_copy in stored:
                    if offset in (gap := gaps[bisect_right(starts, offset) - 1]):
                        if not is_copy:
                            break
                        copies[gap] += 1
        return {gap.start: Skipped(topic, shard, gap.start, gap.stop, 0, "") for gap in gaps if copies[gap] == len(gap)}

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

    async def _stored(self, description: TopicDescription, shard: int, offsets: range, *, limit: int) -> int:
        """Counts the rows that a shard stores at these offsets, up to `limit`."""
        count = 0
        async with aclosing(self._read(description, shard, offsets)) as stored:
            async for _, is_copy in stored:
                if (count := count + (not is_copy)) >= limit:
                    break
        return count

    async def _read(
        self, description: TopicDescription, shard: int, offsets: range
    ) -> AsyncGenerator[tuple[int, bool]]:
        """Yields each of these offsets that has a message, and whether that is a republished dead letter."""
        own = next((one for one in description.shards if one.shard == shard), None)
        if own is None or (first := max(offsets.start, own.start_offset)) >= offsets.stop:
            return
        start = {one.shard: one.end_offset for one in description.shards} | {shard: first}
        async with self._client.reader(description.topic, start=start, stop=LATEST, create=False) as reader:
            while messages := await reader.receive_batch():
                for some in (some for some in by_batch(messages) if some[0].batch.shard == shard):
                    is_copy = is_republished(some[0].batch)
                    for offset in (one.batch.offsets[one.index] for one in some):
                        if offset in offsets:
                            yield offset, is_copy
                        if offset + 1 >= offsets.stop:
                            return
