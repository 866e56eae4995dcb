"""The work of the broker that is elected to copy definitions and to run switches.

The election only avoids duplicate work. Every step is a compare-and-set that any broker may make, so two brokers that
both believe they are elected do no harm. A cluster that has never replicated a namespace holds no election.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import structlog

from magnetar.broker.geo.callers import check_chosen, check_not_restored
from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.catalog.errors import rpc_error_of
from magnetar.catalog.geo_records import namespace_of
from magnetar.metadata.cluster.election import Election
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPhase
from magnetar.metadata.store import MetadataError
from magnetar.metadata.watch_prefix import Follower
from magnetar.node.rpc import RpcError
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.v1 import common_pb2

ELECTION = "geo"
RESIGN_S = 1.0

MARKER_INTERVAL_S = 60.0
COMPARE_ALL_INTERVAL_S = 600.0
"""How often all definitions are compared, in case a watch has missed a change."""

CHANGED_TOPICS_MAX = 10_000
"""If more topics than this have changed, all topics are compared instead."""

log = structlog.get_logger("magnetar.geo")


class NamespaceWork:
    """Copies the definitions of one namespace whenever they change, and repeats what has failed."""

    def __init__(self, parts: ControlParts, definitions: Definitions, namespace: str) -> None:
        self._parts = parts
        self._definitions = definitions
        self._namespace = namespace
        self._wanted = asyncio.Event()
        self._needs_all = self._needs_subjects = True
        self._agreed_revision = 0
        """The revision of the namespace's record that the peer was last told about."""
        self._changed: set[str] = set()
        self._unsynced: set[str] = set()
        """The topics that are linked or unlinked as their policy demands, but not yet compared with the peer's."""
        self._renewed_at = self._compared_at = asyncio.get_running_loop().time()
        self._problem = ""

    def everything_changed(self) -> None:
        self._needs_all = True
        self._wanted.set()

    def subjects_changed(self) -> None:
        self._needs_subjects = True
        self._wanted.set()

    def topic_changed(self, topic: str) -> None:
        if len(self._changed) < CHANGED_TOPICS_MAX:
            self._changed.add(topic)
        else:
            self._needs_all = True
        self._wanted.set()

    async def run(self) -> None:
        backoff = ExponentialBackoff(self._parts.rng.random)
        while True:
            self._wanted.clear()
            try:
                await self._catch_up()
            except Exception as error:
                self._report(error)
                pause_s = backoff.next_s()
            else:
                self._problem, pause_s = "", MARKER_INTERVAL_S
                backoff.reset()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._wanted.wait()

    def _report(self, error: Exception) -> None:
        if rpc_error_of(error) is None:
            log.exception("copying definitions to the peer failed", namespace=self._namespace)
        elif str(error) != self._problem:
            log.warning("definitions are not copied to the peer yet", namespace=self._namespace, problem=str(error))
        self._problem = str(error)

    async def _catch_up(self) -> None:
        """Exchanges the term first, because clients wait for it. Then links the topics, even if the peer is gone."""
        try:
            record = await self._agree()
        except RpcError:
            await self._attach_changed()
            raise
        await self._attach_changed()
        if record.is_enabled:
            check_not_restored(await self._parts.connections.peer_of(record))
            check_chosen(record)
            await self._sync()
        else:
            self._unsynced.clear()

    async def _agree(self) -> GeoNamespace:
        now, definitions = asyncio.get_running_loop().time(), self._definitions
        stored = await definitions.stored(self._namespace)
        record = stored.record
        try:
            peer = await self._parts.connections.peer_of(record)
            if record.is_enabled and now - self._renewed_at >= MARKER_INTERVAL_S and not peer.is_restored:
                await definitions.markers.renew(peer)
                self._renewed_at, self._agreed_revision = now, 0
            if self._problem or self._agreed_revision != stored.mod_revision:
                record = await definitions.agree(record)
        except RpcError as refused:
            # A cluster that has removed the other one need not be told that the namespace is disabled.
            if record.is_enabled or refused.reason != common_pb2.ERROR_REASON_GEO_CONFLICT:
                raise
        self._agreed_revision = stored.mod_revision
        return record

    async def _sync(self) -> None:
        failed = await self._definitions.sync_topics(self._namespace, sorted(self._unsynced))
        self._unsynced = set(failed)
        if self._needs_subjects:
            self._needs_subjects = False
            try:
                await self._definitions.sync_namespace(self._namespace)
            except BaseException:
                self._needs_subjects = True
                raise
        if failed:
            raise next(iter(failed.values()))

    async def _attach_changed(self) -> None:
        """Does the part of the work that needs no peer."""
        now = asyncio.get_running_loop().time()
        if self._needs_all or now - self._compared_at >= COMPARE_ALL_INTERVAL_S:
            self._needs_all, self._needs_subjects, self._compared_at = False, True, now
            try:
                self._changed.update(await self._definitions.topics.names(self._namespace))
            except BaseException:
                self._needs_all = True
                raise
        changed, self._changed = self._changed, set()
        try:
            names = await self._definitions.topics.with_schedules(changed)
            await self._definitions.attach(self._namespace, names)
        except BaseException:
            self._changed |= changed
            raise
        self._unsynced.update(names)


class Leader:
    """Takes part in the election once a namespace is replicated, and runs the work of all namespaces while elected.

    Args:
        run_switch: Completes or undoes the switch of a namespace, and returns once none is in progress.
    """

    def __init__(
        self, parts: ControlParts, definitions: Definitions, run_switch: Callable[[str], Coroutine[Any, Any, None]]
    ) -> None:
        self._parts = parts
        self._definitions = definitions
        self._run_switch = run_switch
        self._is_needed = asyncio.Event()
        self._work: dict[str, NamespaceWork] = {}
        self._switches: dict[str, asyncio.Task[None]] = {}
        self._tasks = parts.tasks.group()
        self.is_elected = False
        parts.topics.geo.on_namespace.append(self._namespace_changed)

    async def run(self) -> None:
        """Runs until it is cancelled."""
        await self._is_needed.wait()
        parts = self._parts
        election = Election(
            parts.store,
            parts.keyspace,
            ELECTION,
            parts.settings.id,
            lease_s=parts.settings.lease_s,
            rng=parts.rng,
            eligible=parts.fit,
        )
        backoff = ExponentialBackoff(parts.rng.random)
        try:
            while True:
                if not election.leader:
                    await election.campaign()
                try:
                    await self._lead(election)
                except MetadataError:
                    await asyncio.sleep(backoff.next_s())
        finally:
            with suppress(MetadataError, TimeoutError):
                async with asyncio.timeout(RESIGN_S):
                    await election.resign()

    async def _lead(self, election: Election) -> None:
        keyspace, topics = self._parts.keyspace, self._parts.topics
        async with AsyncExitStack() as stack:
            for prefix, changed in (
                (keyspace.policies_prefix(), self._everything_changed),
                (keyspace.geo_peers_prefix(), self._everything_changed),
                (keyspace.subject_versions_prefix(), self._subjects_changed),
                (keyspace.schema_settings_prefix(), self._subjects_changed),
            ):
                follower = Follower(self._parts.store, prefix, changed, changed, list_keys=False)
                await follower.start()
                stack.push_async_callback(follower.close)
            stack.enter_context(_listening(topics.on_topic, self._topic_changed))
            stack.enter_context(_listening(topics.on_subscription, self._topic_changed))
            stack.enter_context(_listening(topics.on_gap, self._everything_changed))
            stack.push_async_callback(self._stop_work)
            log.info("this broker copies definitions to the peers")
            self.is_elected = True
            for namespace in list(topics.geo.namespaces):
                self._namespace_changed(namespace)
            await election.wait_lost()

    async def _stop_work(self) -> None:
        self.is_elected = False
        self._work.clear()
        self._switches.clear()
        await self._tasks.stop()

    def _namespace_changed(self, namespace: str) -> None:
        self._is_needed.set()
        if not self.is_elected:
            return
        if namespace not in self._work:
            self._work[namespace] = NamespaceWork(self._parts, self._definitions, namespace)
            self._tasks.keep_running(self._work[namespace].run, "copy definitions", namespace=namespace)
        self._work[namespace].everything_changed()
        running = self._switches.get(namespace)
        is_draining = self._parts.topics.geo.namespaces[namespace].record.phase is GeoPhase.DRAINING
        if is_draining and (running is None or running.done()):
            self._switches[namespace] = self._tasks.keep_running(
                partial(self._run_switch, namespace), "switch the primary", namespace=namespace
            )

    def _topic_changed(self, topic: str, *_record: object) -> None:
        if (work := self._work.get(namespace_of(topic))) is not None:
            work.topic_changed(topic)

    def _everything_changed(self, _changes: Sequence[object] = ()) -> None:
        for work in self._work.values():
            work.everything_changed()

    def _subjects_changed(self, _changes: Sequence[object]) -> None:
        for work in self._work.values():
            work.subjects_changed()


@contextmanager
def _listening(callbacks: list[Any], callback: Callable[..., None]) -> Iterator[None]:
    callbacks.append(callback)
    try:
        yield
    finally:
        callbacks.remove(callback)
