"""The state topic (changelog). An instance opens it, reads the state, and is from then on the only one that can commit.

1. Open a producer with the name `run`. This fences older producers with that name, so from now on brokers reject
   commits from every older instance.
2. Send a `begin` message with a random value (the *mark*) by which the instance recognizes its own message.
3. Read the topic up to that message. Everything before it makes up the state.
"""

import asyncio
import secrets
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import Self

from magnetar.client import (
    EARLIEST,
    LATEST,
    AlreadyExists,
    Client,
    Message,
    MessageId,
    OperationRefused,
    Producer,
    RetriableError,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.pipelines._state.checkpoint import (
    BEGIN,
    COMMIT,
    RESET,
    Change,
    CommitAssembly,
    CommitPart,
    StateUnreadable,
    decode_part,
    encode,
)
from magnetar.pipelines._state.cursors import describe_all_shards
from magnetar.pipelines._state.store import POSITIONS, PipelineState
from magnetar.pipelines._state.summary import StateSummary

NAMESPACE = "public/pipelines"
RUN = "run"
"""The name of the producer, and of the subscription that retains the log."""

READ_TIMEOUT_S = 30.0
"""If no message arrives for this long while the state is read, the instance restarts."""

READ_MESSAGES = 100

ROWS_AT_ONCE = 1000
"""A commit with more rows than this is prepared in a thread, so that connections stay responsive."""


def state_topic(pipeline: str) -> str:
    """Returns the name of the topic that holds a pipeline's state."""
    return f"{NAMESPACE}/{pipeline}"


async def create_state_topic(client: Client, pipeline: str) -> None:
    """Creates the state topic unless it exists. Its policy keeps it at one shard and lets nothing expire.

    The subscription is created last, so its existence shows that setup is complete. Later runs do not need the `admin`
    permission.
    """
    topic = state_topic(pipeline)
    with suppress(TopicNotFound, SubscriptionNotFound):
        await client.admin.subscriptions.describe(topic, RUN)
        return
    with suppress(AlreadyExists):
        await client.admin.topics.create(topic)
    with suppress(OperationRefused):  # A cluster that does not support this policy never splits shards automatically.
        await client.admin.topics.policy(topic, auto="off", ttl=0, quota_bytes=0, expire_subscriptions=0)
    with suppress(AlreadyExists):
        await client.admin.subscriptions.create(topic, RUN, type="stream", start=EARLIEST)


async def is_running(client: Client, pipeline: str) -> bool:
    """Whether an instance runs the pipeline. Raises RetriableError."""
    return bool(await count_instances(client, pipeline))


async def count_instances(client: Client, pipeline: str) -> int:
    """Returns the number of instances that consider themselves active. Raises RetriableError."""
    try:
        return len((await describe_all_shards(client, state_topic(pipeline), RUN)).consumers)
    except TopicNotFound, SubscriptionNotFound:
        return 0


async def read_state(client: Client, pipeline: str) -> PipelineState:
    """Reads the whole state without fencing an instance. Raises TopicNotFound or StateUnreadable."""
    replay = StateReplay(state_topic(pipeline))
    async with client.reader(replay.topic, start=EARLIEST, stop=LATEST) as reader:
        while messages := await reader.receive_batch(READ_MESSAGES):
            await asyncio.to_thread(replay.add_until, "", messages)
    return replay.whole()


class PipelineLog:
    """The state and the changelog of the active pipeline instance. Use it with `async with`.

    If `commit` raises an error, it is unknown whether the commit was stored, and the log must be reopened.

    Args:
        progressed: Called whenever a part of the state has been read. Reading a large state takes minutes.
    """

    def __init__(self, client: Client, pipeline: str, progressed: Callable[[], None] = lambda: None) -> None:
        self.topic = state_topic(pipeline)
        self.state = PipelineState()
        self.position_times: dict[tuple[str, int], int] = {}
        """See `StateReplay.position_times`."""
        self._client = client
        self._progressed = progressed
        self._mark = secrets.token_hex(8)
        self._number = 0
        self._shard = 0
        self._stored_oldest = 0
        """The offset of the oldest needed message, according to the last stored commit."""
        self._kept_from = 0
        self._stack = AsyncExitStack()
        self._producer: Producer | None = None

    async def __aenter__(self) -> Self:
        """Fences older instances and reads the state. Raises MagnetarError or StateUnreadable."""
        async with AsyncExitStack() as stack:
            producer = self._client.producer(self.topic, name=RUN, create=False)
            self._producer = await stack.enter_async_context(producer)
            [begin] = encode(BEGIN, self._mark, 0, 0, [])
            await self._producer.send(begin)
            await self._read()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._stack.__aexit__(kind, error, traceback)

    async def commit(self) -> None:
        """Stores the state changes atomically. They are durable on return."""
        assert self._producer is not None
        rows = self.state.changed_rows
        changes, oldest, messages = await _computed(rows, self._prepare)
        # Flush, because the client would otherwise hold the commit back briefly while earlier results that were sent to
        # the same broker await their response.
        ids, _ = await asyncio.gather(self._producer.send_many(messages), self._producer.flush())
        offset = ids[0].offset
        if offset is None:
            raise RetriableError(
                f"the broker did not report the offset at which it stored a commit (topic=`{self.topic}`)"
            )
        await _computed(rows, lambda: self.state.committed(changes, offset, sum(map(len, messages))))
        self._shard, self._stored_oldest = ids[0].shard, oldest

    def _prepare(self) -> tuple[list[Change], int, list[bytes]]:
        changes, oldest = self.state.take_changes(), self.state.oldest
        self._number += 1
        summary = StateSummary.of(self.state, changes)
        return changes, oldest, encode(COMMIT, self._mark, self._number, oldest, changes, summary._asdict())

    async def trim(self) -> None:
        """Lets the broker delete the messages that the state no longer needs."""
        if self._stored_oldest > self._kept_from:
            self._kept_from = self._stored_oldest
            await self._client.admin.subscriptions.seek(self.topic, RUN, MessageId(self._shard, self._kept_from))

    async def _read(self) -> None:
        replay = StateReplay(self.topic)
        async with self._client.reader(self.topic, start=EARLIEST, create=False) as reader:
            while messages := await reader.receive_batch(READ_MESSAGES, timeout=READ_TIMEOUT_S):
                self._progressed()
                # Replay in a thread, so that a large state does not make connections unresponsive.
                if await asyncio.to_thread(replay.add_until, self._mark, messages):
                    self.state, self.position_times = replay.whole(), replay.position_times
                    return
        raise RetriableError(f"could not read the whole state within {READ_TIMEOUT_S:g} s (topic=`{self.topic}`)")


async def _computed[T](rows: int, work: Callable[[], T]) -> T:
    """Returns the result of `work`, running it in a thread if it covers many rows."""
    return work() if rows <= ROWS_AT_ONCE else await asyncio.to_thread(work)


class StateReplay:
    """Rebuilds the state from the messages of the state topic, in order."""

    def __init__(self, topic: str) -> None:
        self.topic = topic
        self._state = PipelineState()
        self.position_times: dict[tuple[str, int], int] = {}
        """The publish time, in microseconds, of the commit that holds each position, by topic and shard."""
        self._assembly = CommitAssembly()
        self._first: int | None = None
        self._oldest = 0
        """The offset of the oldest needed message, according to the last commit."""
        self._start = self._size_bytes = 0
        """The first offset and the size of the commit whose parts are being read."""

    def add(self, message: Message) -> CommitPart:
        """Applies one message and returns it decoded. Raises StateUnreadable."""
        part, offset = decode_part(message.payload), message.id.offset or 0
        if self._first is None:
            self._first = offset
        if part.part == 0:
            self._start, self._size_bytes = offset, 0
        self._size_bytes += len(message.payload)
        if part.kind != BEGIN and (changes := self._assembly.add(part)) is not None:
            self._state.replay(changes, self._start, self._size_bytes, is_reset=part.kind == RESET)
            positions = ((at.removeprefix(POSITIONS), int(key)) for at, key, _ in changes if at.startswith(POSITIONS))
            self.position_times.update(dict.fromkeys(positions, message.batch.publish_time_us))
            self._oldest = part.oldest
        return part

    def add_until(self, mark: str, messages: Iterable[Message]) -> bool:
        """Applies messages up to the `begin` with this mark and returns whether it was found. Raises
        StateUnreadable."""
        return any(part.kind == BEGIN and part.mark == mark for part in map(self.add, messages))

    def whole(self) -> PipelineState:
        """Returns the state. Raises StateUnreadable if the oldest needed messages were deleted."""
        if self._first is not None and self._first > self._oldest:
            raise StateUnreadable(
                "a part of the state was deleted, so the pipeline cannot continue: run `magnetar pipelines delete` "
                f"to start over (topic=`{self.topic}` first_offset=`{self._first}` needed=`{self._oldest}`)"
            )
        return self._state
