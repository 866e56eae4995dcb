"""The admin API for geo-replication, which copies namespaces to another cluster."""

import asyncio
import builtins
import math
import os
from collections.abc import Callable
from functools import partial

from magnetar.client._admin.geo_results import (
    MODES,
    GeoChange,
    GeoNamespace,
    GeoPeer,
    GeoReseed,
    GeoStatus,
    GeoVerification,
    GeoVerifyProgress,
    namespace_fields,
    peer_of,
    status_of,
)
from magnetar.client._core.names import checked_name, checked_namespace, full_topic
from magnetar.client._core.text_forms import Duration, quantity_of, seconds_of
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client._transport.contexts import PathLike
from magnetar.client.errors import ClusterUnavailable, InvalidArgument, NotAuthorized, OperationRefused
from magnetar.runtime.sizes import parse_traffic
from magnetar.v1 import geo_admin_pb2 as pb
from magnetar.v1 import geo_pb2

POLL_FIRST_S = 0.05
POLL_S_MAX = 1.0
TOPICS_SHOWN = 20
TOPICS_MAX = 1_000
RATE_MAX = 1 << 60
SWITCH_S_MAX = 3600.0
OVERDUE_S = 60.0
"""How long `switch` waits beyond its timeout for the cluster to finish or undo the switch."""

COMPARE_S_MAX = 24 * 3600.0
"""How long `switch` waits while the cluster compares the keys of compacted topics."""

PEER_ATTEMPTS = 4
"""How often `verify` asks whether the peer responds. A status waits only a few seconds for a busy peer."""

OnStatus = Callable[[GeoStatus], object]


class Geo(AdminCalls):
    """Manages geo-replication.

    Peers need the `operate` permission, and changes to a namespace need `admin` on that namespace. With `dry_run`, a
    method makes its checks and changes nothing.
    """

    _service = "/magnetar.v1.GeoAdminService/"

    async def add_peer(
        self, name: str, context: PathLike, *, without_schemas: bool = False, dry_run: bool = False
    ) -> GeoPeer:
        """Makes another cluster known to this one. The other cluster must add this one too.

        Args:
            context: The absolute path of a context file that every broker of this cluster can read. It has the other
                cluster's address and CA, and a token with the `replicate` permission.
            without_schemas: Adds the peer although the clusters have different schemas with the same id. Schemas are
                then not copied.

        Raises:
            InvalidArgument: The broker cannot read the context.
            OperationRefused: The other cluster cannot be used as a peer. The message has the reason.
        """
        if not isinstance(context, str | os.PathLike):
            raise InvalidArgument(f"the context must be the path of a file (type=`{type(context).__name__}`)")
        request = pb.AddPeerRequest(
            name=checked_name("peer", name),
            context=os.fspath(context),
            without_schemas=without_schemas,
            dry_run=dry_run,
        )
        return peer_of((await self._call("AddPeer", request, pb.AddPeerResponse)).peer)

    async def remove_peer(self, name: str, *, dry_run: bool = False) -> None:
        """Forgets a peer.

        Raises:
            OperationRefused: A namespace is still replicated to the peer.
        """
        request = pb.RemovePeerRequest(name=checked_name("peer", name), dry_run=dry_run)
        await self._call("RemovePeer", request, pb.RemovePeerResponse)

    async def peers(self) -> builtins.list[GeoPeer]:
        """Returns the peers in the order of their names."""
        found = await self._ask("ListPeers", pb.ListPeersRequest(), pb.ListPeersResponse)
        return [peer_of(one) for one in found.peers]

    async def list(self) -> builtins.list[GeoNamespace]:
        """Returns the replicated namespaces in the order of their names. This needs the `view` permission."""
        found = await self._ask("ListGeo", pb.ListGeoRequest(), pb.ListGeoResponse)
        return [GeoNamespace(*namespace_fields(record)) for record in found.records]

    async def enable(
        self, namespace: str, peer: str, *, mode: str | None = None, merge: bool = False, dry_run: bool = False
    ) -> GeoChange:
        """Starts to replicate a namespace, with this cluster as the primary. Existing messages are copied too.

        Args:
            mode: With `one-way`, only the primary accepts producers. With `active-active`, both clusters do.
                By default, a replicated namespace keeps its mode, and any other namespace gets `one-way`.
            merge: Accepts topics in which the peer already has messages. Each cluster then gets the other's messages.

        Raises:
            OperationRefused: The namespace cannot be replicated. The message has the reason.
        """
        if mode is not None and (not isinstance(mode, str) or mode not in MODES):
            raise InvalidArgument(f"mode must be one-way or active-active (mode=`{mode}`)")
        request = pb.EnableGeoRequest(
            namespace=checked_namespace(namespace),
            peer=checked_name("peer", peer),
            mode=None if mode is None else MODES[mode],
            merge=merge,
            dry_run=dry_run,
        )
        found = await self._call("EnableGeo", request, pb.EnableGeoResponse)
        return _change(found.record, *found.warnings)

    async def disable(self, namespace: str, *, dry_run: bool = False) -> GeoChange:
        """Stops replicating a namespace. Each cluster keeps its topics, and unsent messages are never sent.

        Raises:
            OperationRefused: The namespace is not replicated.
        """
        request = pb.DisableGeoRequest(namespace=checked_namespace(namespace), dry_run=dry_run)
        found = await self._call("DisableGeo", request, pb.DisableGeoResponse)
        return _change(found.record, *found.warnings)

    async def status(self, namespace: str, *, count: int = TOPICS_SHOWN) -> GeoStatus:
        """Returns the roles, and what each cluster has not yet sent. This also works while the peer is unreachable.

        Args:
            count: The maximum number of topics that are listed for each direction, at most 1,000.

        Raises:
            OperationRefused: The namespace is not replicated.
        """
        if not isinstance(count, int) or not 1 <= count <= TOPICS_MAX:
            raise InvalidArgument(f"count must be a whole number from 1 to {TOPICS_MAX} (count=`{count}`)")
        request = pb.DescribeGeoRequest(namespace=checked_namespace(namespace), count=count)
        return status_of(await self._call("DescribeGeo", request, pb.DescribeGeoResponse))

    async def wait(
        self, namespace: str, *, timeout: Duration | None = None, on_progress: OnStatus | None = None
    ) -> GeoStatus:
        """Waits for a moment at which each cluster has all messages and acknowledgements of the other.

        Args:
            timeout: How long to wait. With None, the method also waits for an unreachable peer.
            on_progress: Called with each status. It must not block.

        Raises:
            OperationRefused: The link is paused, or a topic is stopped, so waiting would not help.
            TimeoutError: The timeout expired.
        """
        pause_s = POLL_FIRST_S
        async with asyncio.timeout(None if timeout is None else _seconds(timeout, math.inf)):
            while True:
                found = await self.status(namespace)
                if on_progress is not None:
                    on_progress(found)
                _check_moving(found)
                if found.is_caught_up:
                    return found
                await asyncio.sleep(pause_s)
                pause_s = min(1.5 * pause_s, POLL_S_MAX)

    async def verify(
        self,
        namespace: str,
        *,
        topic: str | None = None,
        rate: int | str = "10MB/s",
        max_lag: Duration = 5.0,
        on_progress: Callable[[GeoVerifyProgress], object] | None = None,
    ) -> GeoVerification:
        """Compares both clusters' copies of a namespace while they are in use. This needs the `admin` permission.

        The digests of one topic at a time are kept in a temporary file.

        Args:
            topic: Compares only this topic of the namespace.
            rate: How many bytes per second are read in each cluster. 0 means no limit.
            max_lag: How long to wait for a change to reach the other cluster before it is reported as lag.
            on_progress: Called after each step. It must not block.

        Raises:
            OperationRefused: The namespace is not replicated, or the peer is unreachable.
        """
        # Some builds of Python lack sqlite3, which nothing else in the client needs.
        from magnetar.client._admin.geo_verify.namespace import compare_namespace
        from magnetar.client._admin.geo_verify.session import Session
        from magnetar.client._admin.geo_verify.unreplicated import Listing

        namespace, limit, wait_s = checked_namespace(namespace), _rate(rate), seconds_of(max_lag)
        if wait_s is None or not 0 <= wait_s < math.inf:
            raise InvalidArgument(f"max_lag must be a period such as 5s (max_lag=`{max_lag}`)")
        if topic is not None:
            topic = full_topic(topic if "/" in str(topic) else f"{namespace}/{topic}")
        call = partial(self._call, "InspectGeo", response=pb.InspectGeoResponse)
        for _ in range(PEER_ATTEMPTS):
            try:
                status = await self.status(namespace, count=1)
            except NotAuthorized:
                # This error suggests a permission that suffices only for the status. The next one suggests `admin`.
                await call(pb.InspectGeoRequest(namespace=namespace))
                raise
            if not status.peer_problem:
                break
        else:
            raise OperationRefused(f"the copy at {status.peer} cannot be read: {status.peer_problem}")
        session = Session(call, namespace, status.peer, limit, wait_s, on_progress)
        return await compare_namespace(session, Listing(self._brokers, self._lifetime), topic)

    async def pause(self, namespace: str, *, dry_run: bool = False) -> GeoChange:
        """Stops sending messages from this cluster. Producers continue, and the topics keep the unsent messages."""
        return await self._configure(namespace, pb.ConfigureGeoRequest(is_paused=True, dry_run=dry_run))

    async def resume(self, namespace: str, *, merge: bool = False, dry_run: bool = False) -> GeoChange:
        """Ends a pause. The result has a warning for each topic that stays stopped because of a conflict.

        Args:
            merge: Lets the former primary deliver its unsent messages to compacted topics after a failover, although
                they replace newer values of their keys.
        """
        return await self._configure(namespace, pb.ConfigureGeoRequest(is_paused=False, merge=merge, dry_run=dry_run))

    async def throttle(self, namespace: str, rate: int | str, *, dry_run: bool = False) -> GeoChange:
        """Limits how fast each broker of this cluster sends.

        Args:
            rate: Bytes per second, or a text such as "10MB/s". 0 means no limit.
        """
        return await self._configure(namespace, pb.ConfigureGeoRequest(bytes_per_s=_rate(rate), dry_run=dry_run))

    async def switch(
        self,
        namespace: str,
        to: str,
        *,
        timeout: Duration = 60.0,
        dry_run: bool = False,
        on_progress: OnStatus | None = None,
    ) -> GeoChange:
        """Makes the standby the primary, without losing or repeating anything. Call this at the primary.

        The primary stops its producers and replicated consumers, waits until the standby has caught up, and hands over.
        Before that, the primary compares the keys of each compacted topic of which the standby has deleted messages.

        Args:
            to: The name of the peer.
            timeout: The switch is undone if the standby has not caught up within this time.
            on_progress: Called with each status while the standby catches up. It must not block.

        Raises:
            OperationRefused: The switch cannot begin, or it was undone. This cluster is still the primary.
            ClusterUnavailable: The outcome is unknown, because the switch continues in the cluster. See `status`.
        """
        timeout_s = _seconds(timeout, SWITCH_S_MAX)
        request = pb.SwitchPrimaryRequest(
            namespace=checked_namespace(namespace),
            to=checked_name("peer", to),
            timeout_ms=math.ceil(timeout_s * 1000),
            dry_run=dry_run,
            can_wait=True,
        )
        begun = await self._begin_switch(request)
        if dry_run:
            return _change(begun.record, *begun.warnings)
        ended = await self._follow_switch(request.namespace, timeout_s + OVERDUE_S, on_progress)
        if ended.record.is_primary:
            raise OperationRefused(
                "the switch was undone, and this cluster is still the primary: see `magnetar geo status "
                f"{request.namespace}` (cause=`{ended.record.switch_problem}`)"
            )
        unaware = (
            f"{to} has not confirmed that it is the primary; the notice is repeated (cause=`{ended.peer_problem}`)"
        )
        return _change(ended.record, *begun.warnings, *([unaware] if ended.peer_problem else []))

    async def _begin_switch(self, request: pb.SwitchPrimaryRequest) -> pb.SwitchPrimaryResponse:
        time = asyncio.get_running_loop().time
        deadline = time() + COMPARE_S_MAX
        while (begun := await self._call("SwitchPrimary", request, pb.SwitchPrimaryResponse)).topics_to_compare:
            if time() > deadline:
                raise OperationRefused(f"the keys of {begun.topics_to_compare[0]} are still being compared: try again")
            await asyncio.sleep(POLL_FIRST_S)
        return begun

    async def _follow_switch(
        self, namespace: str, limit_s: float, on_progress: OnStatus | None
    ) -> pb.DescribeGeoResponse:
        time = asyncio.get_running_loop().time
        deadline, pause_s = time() + limit_s, POLL_FIRST_S
        while time() < deadline:
            request = pb.DescribeGeoRequest(namespace=namespace, count=1)
            found = await self._call("DescribeGeo", request, pb.DescribeGeoResponse)
            if found.record.phase != geo_pb2.GEO_PHASE_DRAINING:
                return found
            if on_progress is not None:
                on_progress(status_of(found))
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, POLL_S_MAX)
        raise ClusterUnavailable(
            f"the switch has neither finished nor been undone: see `magnetar geo status {namespace}`"
        )

    async def failover(self, namespace: str, *, accept_loss: bool = False, dry_run: bool = False) -> GeoChange:
        """Makes this cluster the primary without the agreement of the peer. Call this when the primary is lost.

        Consumers get again what they acknowledged in the last moments. The messages that the former primary had not
        sent arrive when it returns.

        Args:
            accept_loss: Fails over although subscriptions are unprotected or topics are stopped. The warnings name
                them.

        Raises:
            OperationRefused: Subscriptions are unprotected or topics are stopped, and `accept_loss` is false.
        """
        request = pb.FailOverRequest(namespace=checked_namespace(namespace), accept_loss=accept_loss, dry_run=dry_run)
        found = await self._call("FailOver", request, pb.FailOverResponse)
        return _change(
            found.record, *(f"consumers may skip messages: {one}" for one in found.unprotected), *found.warnings
        )

    async def reseed(self, topic: str, *, accept_loss: bool = False, dry_run: bool = False) -> GeoReseed:
        """Replaces the standby's copy of a topic with a new copy of the primary's. Call this at the standby.

        Args:
            accept_loss: Confirms that the standby's local subscriptions and messages are discarded, including any
                messages that the primary lacks.

        Raises:
            OperationRefused: The standby's copy has messages or local subscriptions, and `accept_loss` is false. Or the
                primary has not confirmed the standby's cancellations of scheduled messages.
        """
        request = pb.ReseedTopicRequest(topic=full_topic(topic), accept_loss=accept_loss, dry_run=dry_run)
        found = await self._call("ReseedTopic", request, pb.ReseedTopicResponse)
        local, warnings = tuple(found.local_subscriptions), tuple(found.warnings)
        return GeoReseed(request.topic, found.discarded_messages, found.discarded_bytes, local, warnings)

    async def _configure(self, namespace: str, request: pb.ConfigureGeoRequest) -> GeoChange:
        request.namespace = checked_namespace(namespace)
        response = await self._call("ConfigureGeo", request, pb.ConfigureGeoResponse)
        return _change(response.record, *response.warnings)


def _change(record: geo_pb2.GeoNamespaceRecord, *warnings: str) -> GeoChange:
    return GeoChange(*namespace_fields(record), warnings)


def _rate(rate: int | str) -> int:
    limit = 0 if rate == "0" else quantity_of("rate", rate, parse_traffic)
    if not isinstance(limit, int) or not 0 <= limit < RATE_MAX:
        raise InvalidArgument(f"rate must be a whole number of at least 0 (rate=`{rate}`)")
    return limit


def _seconds(timeout: Duration, most_s: float) -> float:
    seconds = seconds_of(timeout)
    if seconds is None or not 0 < seconds <= most_s:
        limit = f" and at most {most_s:g} s" if math.isfinite(most_s) else ""
        raise InvalidArgument(f"timeout must be a period above zero{limit} (timeout=`{timeout}`)")
    return seconds


def _check_moving(found: GeoStatus) -> None:
    """Raises OperationRefused if the link cannot catch up without an operator."""
    for where, direction in (("this cluster", found.outgoing), (found.peer, found.incoming)):
        if direction is None:
            continue
        if direction.paused and direction.backlog.messages:
            raise OperationRefused(f"sending is paused at {where}: run `magnetar geo resume {found.namespace}` there")
        for topic in direction.topics:
            if topic.stopped:
                raise OperationRefused(f"{where} has stopped sending {topic.topic}: {topic.problem}")
