"""Sends heartbeats, asks witnesses and ends sessions as `detector.py` decides, and responds to the same calls.

A broker acts only on the responses to its own calls, never on a caller's claim that a broker has failed. With access
control, these calls need a broker's certificate. Only a broker with a session can end another's, so two brokers cannot
remove each other.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import structlog

from magnetar.metadata.model.records import Owner
from magnetar.metadata.store import MetadataError
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.placement.cluster_view import ClusterView, LiveBroker
from magnetar.placement.detection.bookie_probes import BookieProbes
from magnetar.placement.detection.detector import (
    HEARTBEAT_S,
    OBSERVERS,
    SILENCE_S_MIN,
    Contact,
    Detector,
    Reason,
    neighbours,
)
from magnetar.placement.detection.sessions import Sessions, reason_of
from magnetar.placement.ownership import Ownership
from magnetar.placement.peers import NoResponse, Peers
from magnetar.runtime.supervisor import Supervisor
from magnetar.v1 import detection_pb2 as pb

SERVICE = f"/{pb.DESCRIPTOR.services_by_name['DetectionService'].full_name}/"
WITNESSES = 2
WITNESS_S = 0.5
"""How long a suspected broker has to respond to a witness."""
MISSED_S = 1.5 * HEARTBEAT_S
"""A bookie confirms a crash when it has had no heartbeat for this long."""
REPORTED_S = 5.0
"""A link is a health problem when no heartbeat has passed for this long."""

log = structlog.get_logger("magnetar.detection")


class DetectorTask:
    """One broker's part as an observer, as a witness, and as an observed broker."""

    def __init__(
        self,
        *,
        lease_s: float,
        view: ClusterView,
        ownership: Ownership,
        peers: Peers,
        bookies: BookieProbes,
        sessions: Sessions,
        tasks: Supervisor,
    ) -> None:
        self._lease_s = lease_s
        self._view = view
        self._ownership = ownership
        self._peers = peers
        self._bookies = bookies
        self._sessions = sessions
        self._tasks = tasks
        self._now = asyncio.get_running_loop().time
        self._core = Detector(self._now())
        self._hosts: dict[Owner, str] = {}
        self._neighbours: dict[Owner, list[Owner]] = {}
        self._in_flight: set[tuple[str, Owner]] = set()
        self.heard_at: float | None = None
        """When the latest heartbeat of another broker arrived."""

    def start(self) -> None:
        self._view.on_broker_change(self._brokers_changed)
        self._view.on_session_end(lambda ended: self._core.ended(ended.owner.broker_id, reason_of(ended), self._now()))
        self._brokers_changed()
        self._tasks.every(HEARTBEAT_S, self._tick, "observe brokers")

    def late_s(self) -> float:
        """Returns the total time during which this broker's event loop did not run."""
        return self._core.late_s(self._now())

    def neighbours_of(self, session: Owner) -> list[LiveBroker]:
        """Returns the brokers to ask about this session, the most suitable first, without this broker."""
        found = map(self._view.living, self._neighbours.get(session, ()))
        return [one for one in found if one is not None and one.owner.broker_id != self._ownership.broker_id]

    def problems(self) -> list[str]:
        return [
            f"broker {self._ownership.broker_id} gets no heartbeats from broker {name}: check the network between "
            f"them, and the advertised address and the certificate of {name} (error=`{problem}`)"
            for name, problem in self._core.unreached(max(REPORTED_S, self._lease_s), self._now()).items()
        ]

    @rpc("Heartbeat", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def heartbeat(self, _request: pb.HeartbeatRequest, _context: Context) -> pb.HeartbeatResponse:
        self.heard_at = self._now()
        own = self._ownership
        return pb.HeartbeatResponse(broker_id=own.broker_id, session=own.latest_session, lease_s=self._lease_s)

    @rpc("ProbeBroker", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def probe_broker(self, request: pb.ProbeBrokerRequest, _context: Context) -> pb.ProbeBrokerResponse:
        suspect, late_s = self._view.living(Owner(request.broker_id, request.session)), self.late_s()
        contact = Contact.UNKNOWN if suspect is None else await self._contact(suspect, WITNESS_S)
        if contact is Contact.SILENT and self.late_s() > late_s:
            contact = Contact.UNKNOWN
        return pb.ProbeBrokerResponse(contact=contact.value)  # type: ignore[arg-type]  # same numbers

    def _brokers_changed(self) -> None:
        taking_part = [one for one in self._view.brokers() if one.heartbeats and not one.is_stopping]
        hosts = {one.owner: one.address.rpartition(":")[0] for one in taking_part}
        if hosts != self._hosts:
            self._hosts, self._neighbours = hosts, neighbours(hosts)
            me = next((one for one in hosts if one.broker_id == self._ownership.broker_id), None)
            self._core.observe([one for one, near in self._neighbours.items() if me in near[:OBSERVERS]], self._now())

    async def _tick(self) -> None:
        self._core.tick(self._now())
        if len(self._hosts) == 2:
            self._bookies.send_to_witnesses()
        for session in self._core.observed:
            self._begin(self._send_heartbeat, "send a heartbeat", session)
            self._check(session)

    def _check(self, session: Owner) -> None:
        if self._core.suspicion(session, self._now()) is not None:
            self._begin(self._investigate, "check a suspected broker", session)

    def _begin(self, work: Callable[[LiveBroker], Awaitable[None]], name: str, session: Owner) -> None:
        """Starts the work unless it is already in progress for this session."""
        if (name, session) not in self._in_flight and (broker := self._view.living(session)) is not None:
            self._in_flight.add((name, session))
            task = self._tasks.spawn(partial(work, broker), name, broker=session.broker_id)
            task.add_done_callback(lambda _: self._in_flight.discard((name, session)))

    async def _send_heartbeat(self, broker: LiveBroker) -> None:
        await self._contact(broker, self._lease_s)
        self._check(broker.owner)

    async def _contact(self, broker: LiveBroker, timeout_s: float) -> Contact:
        """Sends a heartbeat, and records and returns its outcome."""
        try:
            response = await self._peers.call(
                broker.address, SERVICE + "Heartbeat", pb.HeartbeatRequest(), pb.HeartbeatResponse, timeout_s
            )
        except NoResponse as error:
            contact, problem = Contact.GONE if error.is_refused else Contact.SILENT, error.cause
        except RpcError as error:
            contact, problem = Contact.UNKNOWN, error.message
        else:
            if Owner(response.broker_id, response.session) == broker.owner:
                self._core.reached(broker.owner, response.lease_s, self._now())
                return Contact.REACHED
            # Another broker's response proves nothing, because the address may be that of a load balancer.
            is_restarted = response.broker_id == broker.owner.broker_id and not response.session
            contact = Contact.GONE if is_restarted else Contact.UNKNOWN
            problem = f"another process responds at {broker.address}, as broker {response.broker_id}"
        self._core.missed(broker.owner, contact, problem)
        return contact

    async def _investigate(self, suspect: LiveBroker) -> None:
        me, late_s = self._ownership.session, self.late_s()
        if me is None:
            return
        witnesses = self.neighbours_of(suspect.owner)[:WITNESSES]
        asked = [self._ask_broker(one, suspect.owner) for one in witnesses] or [self._ask_bookies(suspect.owner)]
        witnessed = await asyncio.gather(self._connect_anew(suspect), *asked)
        brokers = [one.owner for one in self._view.brokers()]
        reason = self._core.verdict(suspect.owner, witnessed, [one.broker_id for one in brokers], self._now())
        if reason is None or (reason is Reason.UNRESPONSIVE and self.late_s() > late_s):
            return
        # The limit of half of the brokers holds only if no other observer has just ended another session.
        living = [me, *brokers] if reason is Reason.UNRESPONSIVE else [me]
        with suppress(MetadataError):  # The next tick tries again, and leases still expire.
            if await self._sessions.end(suspect.owner, reason, living):
                log.warning(
                    "ended the session of a failed broker",
                    broker=suspect.owner.broker_id,
                    reason=reason.value,
                    witnesses=",".join(one.owner.broker_id for one in witnesses) or "bookies",
                )
                await self._sessions.end_duties(suspect.owner.broker_id)

    async def _connect_anew(self, suspect: LiveBroker) -> Contact:
        """Tells a busy broker from a frozen one: gRPC's threads accept connections while the event loop is blocked.

        A loop that stays blocked does not renew its lease either.
        """
        is_silent = self._core.suspicion(suspect.owner, self._now()) is Reason.UNRESPONSIVE
        is_running = is_silent and await self._peers.accepts_connection(suspect.address, WITNESS_S)
        return Contact.REACHED if is_running else Contact.UNKNOWN

    async def _ask_broker(self, witness: LiveBroker, suspect: Owner) -> Contact:
        request = pb.ProbeBrokerRequest(broker_id=suspect.broker_id, session=suspect.session)
        try:
            response = await self._peers.call(
                witness.address, SERVICE + "ProbeBroker", request, pb.ProbeBrokerResponse, WITNESS_S + HEARTBEAT_S
            )
        except RpcError:
            return Contact.UNKNOWN
        return next((one for one in Contact if one.value == response.contact), Contact.UNKNOWN)

    async def _ask_bookies(self, suspect: Owner) -> Contact:
        has_crashed = self._core.suspicion(suspect, self._now()) is Reason.CRASHED
        silence_s = await self._bookies.silence_s(suspect, HEARTBEAT_S)
        if has_crashed and silence_s is not None and silence_s < MISSED_S:
            await asyncio.sleep(MISSED_S - silence_s)
            silence_s = await self._bookies.silence_s(suspect, HEARTBEAT_S)
        if silence_s is None:
            return Contact.UNKNOWN
        if has_crashed:
            return Contact.GONE if silence_s >= MISSED_S else Contact.REACHED
        return Contact.SILENT if silence_s >= SILENCE_S_MIN else Contact.REACHED
