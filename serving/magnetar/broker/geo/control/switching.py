"""The planned change of a namespace's primary, which loses and repeats nothing.

1. The broker that gets the request checks that the standby is nearly up to date, and stores the phase DRAINING with a
   deadline. The elected broker takes all further steps, and its successor takes them again from the start.
   The keys of compacted topics are compared first (`lost_keys.py`), so that clients need not wait for that.
2. The schedulers and the coordinators of Kafka groups stop. They go first, because they publish and acknowledge.
3. The owner of each shard stops its producers and replicated consumers, and stores what it has accepted. A later owner,
   and the owner of a new shard, reads the phase before it serves a client.
4. The standby gets all definitions, messages and acknowledgements. Keys are compared again unless the result of
   step 1 still holds, and the switch is undone if the standby lacks any.
5. If there are no new shards, the primary stores the next term, which makes it the standby. Only then is the peer told
   (`leader.py`), so the two clusters are never the primary at the same time.

If the deadline passes before step 5, the phase becomes ACTIVE again. Both writes check that the record still describes
the same switch, so only one of them takes effect.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

import structlog

from magnetar.broker.geo import terms
from magnetar.broker.geo.callers import check_chosen
from magnetar.broker.geo.control import grants
from magnetar.broker.geo.control.calls import call_peer_of, refusing_without_peer, shown
from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.draining import Draining, Shard, shards_of
from magnetar.broker.geo.control.key_checks import KeyCheck, KeyChecks
from magnetar.broker.geo.control.namespaces import NamespaceAdmin, enabled
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.states import required_namespace
from magnetar.catalog.errors import RETRY_AFTER_MS, checked_name, operation_refused, rpc_error_of, too_many_changes
from magnetar.catalog.geo_topics import why_stopped
from magnetar.metadata import listing
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import decode_topic
from magnetar.metadata.model.geo_codec import namespace_to_message
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace, GeoPhase
from magnetar.metadata.model.records import Cleanup, LinkState, TopicRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument, unavailable
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import geo_admin_pb2 as pb
from magnetar.v1 import geo_pb2

TIMEOUT_MS = 60_000
TIMEOUT_MS_MAX = 3_600_000
RETRY_S_MAX = 0.5
CHECKS_MAX = 4
CHECK_PAUSE_S = 0.1

log = structlog.get_logger("magnetar.geo")


@dataclass(slots=True)
class Progress:
    """What the elected broker knows about one switch, which is identified by `record`'s term and deadline."""

    record: GeoNamespace
    waits_for: str = "no broker could complete the switch before its deadline"
    stopped: set[Shard] = field(default_factory=set)
    caught_up: set[Shard] = field(default_factory=set)
    is_refused: bool = False

    def is_in(self, record: GeoNamespace) -> bool:
        """Returns whether this switch is still in progress in that record."""
        own = self.record
        return record.phase is GeoPhase.DRAINING and (record.term, record.deadline_us) == (own.term, own.deadline_us)


def why_unpaired(topics: Iterable[TopicRecord]) -> str:
    for topic in topics:
        if why_stopped(topic) or topic.geo.state is not LinkState.PAIRED:
            return f"{topic.topic}: {why_stopped(topic) or 'the topic does not exist in both clusters yet'}"
    return ""


class Switching:
    """Begins switches on any broker, and runs them on the elected broker.

    Attributes:
        stop_first: Callbacks that stop other sources of acknowledgements in a namespace, as part of step 2.
    """

    def __init__(
        self,
        parts: ControlParts,
        definitions: Definitions,
        namespaces: NamespaceAdmin,
        draining: Draining,
        keys: KeyChecks,
    ) -> None:
        self._parts = parts
        self._records = parts.topics.geo
        self._definitions = definitions
        self._namespaces = namespaces
        self._draining = draining
        self._keys = keys
        self.stop_first: list[Callable[[str], Awaitable[None]]] = []

    # --- step 1 ---

    @rpc("SwitchPrimary", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def begin(self, request: pb.SwitchPrimaryRequest, _context: Context) -> pb.SwitchPrimaryResponse:
        """Begins a switch. A repeated request finds the switch in progress or completed, and changes nothing."""
        namespace, timeout_ms = required_namespace(request.namespace), request.timeout_ms or TIMEOUT_MS
        if timeout_ms > TIMEOUT_MS_MAX:
            raise invalid_argument("the timeout of a switch may be at most an hour")
        stored = await self._records.read_current(namespace)
        record = enabled(namespace, None if stored is None else stored.record)
        if checked_name("peer", request.to) != record.peer:
            raise operation_refused(
                f"the namespace's peer has another name: pass --to {record.peer} (to=`{request.to}`)"
                if record.is_primary
                else f"this cluster is the standby, and only the primary can switch: run the command at {record.peer}"
            )
        if record.phase is GeoPhase.ACTIVE:
            with refusing_without_peer():
                record = await self._definitions.agree(record)
        check_chosen(record)
        if not enabled(namespace, record).is_primary or record.phase is GeoPhase.DRAINING:
            return pb.SwitchPrimaryResponse(record=namespace_to_message(record))
        with refusing_without_peer():
            warnings, is_inspectable = await self._check(record)
        compacted = _compacted(await self._replicated(namespace))
        keys = await self._keys.check(record, compacted if is_inspectable else ())
        if keys.problem or keys.pending:
            return _not_begun(request, record, keys)
        if not is_inspectable and (names := [one.topic for one in compacted]):
            warnings.append(
                f"it was not checked that {record.peer} has all keys of {shown(names)}: raise its feature level"
            )

        def draining(current: GeoNamespace | None) -> GeoNamespace:
            if current is None or terms.state_of(current) != terms.state_of(record) or not current.is_primary:
                raise too_many_changes("namespace", namespace)
            if current.phase is GeoPhase.DRAINING:
                return current
            deadline_us = self._parts.now_us() + timeout_ms * 1_000
            current = replace(current, compared_keys=tuple(keys.passed))
            return replace(current, phase=GeoPhase.DRAINING, deadline_us=deadline_us, switch_problem="")

        begun = record if request.dry_run else (await self._records.change(namespace, draining)).record
        return pb.SwitchPrimaryResponse(record=namespace_to_message(begun), warnings=warnings)

    async def _check(self, record: GeoNamespace) -> tuple[list[str], bool]:
        """Returns warnings, and whether the standby can be inspected.

        Raises RpcError if the switch could not finish soon, or would skip messages.
        """
        namespace = record.namespace
        await self._definitions.check_original(namespace)
        if record.is_paused:
            raise operation_refused(f"sending is paused: run `magnetar geo resume {namespace}` first")
        backoff = ExponentialBackoff(self._parts.rng.random, first_s=CHECK_PAUSE_S)
        for attempt in range(CHECKS_MAX):
            # A topic or subscription that was just created needs a moment to reach the standby.
            await asyncio.sleep(backoff.next_s() if attempt else 0)
            await self._definitions.try_sync(namespace, await self._definitions.topics.names(namespace))
            problem = await self._why_not_ready(namespace, pb.DRAIN_STEP_CHECK_LAG)
            standby = await self._ask_standby(record, needs_all_sent=False)
            if not (problem := problem or (standby.problem and f"at {record.peer}, {standby.problem}")):
                break
        else:
            raise operation_refused(
                f"the standby is not ready for a switch: see `magnetar geo status {namespace}` (cause=`{problem}`)"
            )
        warnings = grants.differences(self._permissions(namespace), standby.permissions, record.peer)
        if standby.enforces_access != self._parts.access.is_enforced:
            warnings.insert(
                0, f"only {record.peer if standby.enforces_access else 'this cluster'} enforces access control"
            )
        peer = await self._parts.connections.peer_of(record)
        warnings += await self._definitions.topics.id_warnings(namespace, peer)
        warnings = [*await self._definitions.policies.warnings(namespace, peer), *warnings]
        return warnings, standby.is_inspectable

    async def _why_not_ready(self, namespace: str, step: pb.DrainStep) -> str:
        topics = await self._replicated(namespace)
        if problem := (await self._definitions.stored(namespace)).record.conflict or why_unpaired(topics):
            return problem
        if unprotected := await self._namespaces.unprotected(namespace):
            return f"these subscriptions are unprotected, so they could skip messages: {shown(unprotected)}"
        return _first(await self._draining.ask(shards_of(topics), step))

    async def _ask_standby(self, record: GeoNamespace, *, needs_all_sent: bool) -> geo_pb2.DescribeStandbyResponse:
        request = geo_pb2.DescribeStandbyRequest(namespace=record.namespace, needs_all_sent=needs_all_sent)
        return await call_peer_of(self._parts, record, request, geo_pb2.DescribeStandbyResponse)

    @rpc("DescribeStandby", needs=Rule.REPLICATE, changes=Changes.NOTHING)
    async def describe_standby(
        self, request: geo_pb2.DescribeStandbyRequest, _context: Context
    ) -> geo_pb2.DescribeStandbyResponse:
        namespace = required_namespace(request.namespace)
        await self._parts.callers.admit(namespace, request.sender)
        step = pb.DRAIN_STEP_CHECK_SENT if request.needs_all_sent else pb.DRAIN_STEP_CHECK_LAG
        return geo_pb2.DescribeStandbyResponse(
            problem=await self._why_not_ready(namespace, step),
            enforces_access=self._parts.access.is_enforced,
            permissions=self._permissions(namespace),
            is_inspectable=True,
        )

    def _permissions(self, namespace: str) -> list[str]:
        access = self._parts.access
        known = (grant for _, grant in access.known_grants())
        return grants.permissions_in(
            namespace, known, access.known_acls(), requires_group_acls=access.requires_group_acls
        )

    async def _replicated(self, namespace: str) -> list[TopicRecord]:
        """Returns the topics that are or will be linked. The listing is never stale."""
        store, keyspace, sync = self._parts.store, self._parts.keyspace, self._definitions.topics
        revision = (await compare_with_present(store, keyspace)).revision
        record, policies = (await self._definitions.stored(namespace)).record, await sync.policies(namespace)
        found = []
        async for item in listing.items(store, keyspace.topics_prefix(*namespace.split("/")), at_least=revision):
            topic = decode_topic(item.value)
            if not topic.is_hidden and (await sync.definition(topic, record, policies)).is_included:
                found.append(topic)
        return found

    # --- steps 2 to 5 ---

    async def run(self, namespace: str) -> None:
        """Completes or undoes the namespace's switch. Returns once the known record has no switch in progress."""
        progress: Progress | None = None
        backoff = ExponentialBackoff(self._parts.rng.random, max_s=RETRY_S_MAX)
        while (record := self._records.namespaces[namespace].record).phase is GeoPhase.DRAINING:
            if progress is None or not progress.is_in(record):
                progress = Progress(record)
            try:
                if await self._advance(progress):
                    continue
            except Exception as error:
                if rpc_error_of(error) is None:
                    log.exception("a step of a switch failed", namespace=namespace)
                progress.waits_for = str(error)
            await asyncio.sleep(backoff.next_s())

    async def _advance(self, progress: Progress) -> bool:
        """Returns whether the switch has ended."""
        left_s = (progress.record.deadline_us - self._parts.now_us()) / 1e6
        is_ready = False
        if left_s > 0:
            try:
                async with asyncio.timeout(left_s):
                    is_ready = await self._drain(progress)
                if not is_ready and not progress.is_refused:
                    return False
            except TimeoutError:
                pass

        def ended(record: GeoNamespace | None) -> GeoNamespace:
            assert record is not None, "the record of a namespace is never deleted"
            if not progress.is_in(record):
                return record
            if is_ready:
                return terms.in_term(record, record.term + 1, is_primary=False, is_failover=False)
            return replace(record, phase=GeoPhase.ACTIVE, deadline_us=0, switch_problem=progress.waits_for)

        after = (await self._records.change(progress.record.namespace, ended)).record
        if not after.is_primary:
            # Clients wait for this notice, and the task that repeats it may be busy with other definitions.
            with suppress(RpcError):
                await self._definitions.agree(after)
        log.info("a switch has ended", namespace=after.namespace, term=after.term, problem=after.switch_problem or None)
        return True

    async def _drain(self, progress: Progress) -> bool:
        """Takes steps 2 to 4 as far as possible. Returns whether the standby has everything."""
        record, namespace = progress.record, progress.record.namespace
        if not progress.stopped:
            progress.waits_for = "the shards and groups have not stopped"
        topics = await self._replicated(namespace)
        shards, names = shards_of(topics), [topic.topic for topic in topics]
        if not await self._step(progress, [one for one in shards if one.is_schedule], pb.DRAIN_STEP_STOP):
            return False
        if not progress.stopped.issuperset(shards) or not shards:
            for stop in self.stop_first:
                await stop(namespace)
        if not await self._step(progress, shards, pb.DRAIN_STEP_STOP):
            return False
        if not progress.caught_up:
            progress.waits_for = "the definitions were not copied"
            await self._definitions.sync(namespace, names)
            await bounded_map(partial(self._parts.subscriptions.sync, verify=True), names)
        if not await self._step(progress, shards, pb.DRAIN_STEP_CATCH_UP):
            return False
        caught_up, progress.caught_up = progress.caught_up, set()
        standby = await self._ask_standby(record, needs_all_sent=record.mode is GeoMode.ONE_WAY)
        topics = await self._replicated(namespace)
        progress.waits_for = (
            (standby.problem and f"at {record.peer}, {standby.problem}")
            or why_unpaired(topics)
            or ("" if caught_up.issuperset(shards_of(topics)) else "new shards are being created")
        )
        if not progress.waits_for and standby.is_inspectable:
            progress.waits_for = "the keys of the compacted topics are being compared"
            keys = await self._keys.check(record, _compacted(topics))
            if not keys.pending:
                progress.waits_for, progress.is_refused = keys.problem, bool(keys.problem)
        return not progress.waits_for

    async def _step(self, progress: Progress, shards: Iterable[Shard], step: pb.DrainStep) -> bool:
        """Has the shards take a step that they have not completed yet. Returns whether all of them have now."""
        done = progress.stopped if step == pb.DRAIN_STEP_STOP else progress.caught_up
        asked = [shard for shard in shards if shard not in done]
        waiting = await self._draining.ask(asked, step)
        done.update(shard for shard in asked if shard not in waiting)
        progress.waits_for = _first(waiting) or progress.waits_for
        return not waiting


def _compacted(topics: Iterable[TopicRecord]) -> list[TopicRecord]:
    """Returns the topics whose keys never expire."""
    return [one for one in topics if one.policy.keeping.cleanup is Cleanup.COMPACT]


def _not_begun(request: pb.SwitchPrimaryRequest, record: GeoNamespace, keys: KeyCheck) -> pb.SwitchPrimaryResponse:
    if keys.problem:
        raise operation_refused(keys.problem)
    if not request.can_wait:
        raise unavailable(
            f"the keys of {shown(keys.pending)} are being compared, so the switch has not begun: try again",
            retry_after_ms=RETRY_AFTER_MS,
        )
    return pb.SwitchPrimaryResponse(record=namespace_to_message(record), topics_to_compare=keys.pending)


def _first(problems: dict[Shard, str]) -> str:
    more = f"; {len(problems) - 1} other shards also wait" if len(problems) > 1 else ""
    return next(iter(problems.values()), "") + more
