"""Checks whether this broker can do its work, and withdraws it from placement as `fitness.py` decides.

A broker withdraws by ending its own session and registering again as unfit. The other brokers then take over as they do
after a crash. That includes the shards of group and transaction coordinators.
"""

import asyncio
from contextlib import suppress
from functools import partial

import structlog

from magnetar.metadata.model.records import Owner
from magnetar.metadata.store import MetadataError
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.node.settings import BrokerSettings
from magnetar.placement.cluster_view import ClusterView, LiveBroker
from magnetar.placement.detection.bookie_probes import BookieProbes
from magnetar.placement.detection.detector import SILENCE_S_MIN, Reason
from magnetar.placement.detection.detector_task import SERVICE, WITNESSES, DetectorTask
from magnetar.placement.detection.fitness import Check, Fitness
from magnetar.placement.detection.sessions import Sessions
from magnetar.placement.ownership import Ownership
from magnetar.placement.peers import Peers
from magnetar.placement.served_shards import ServedShards
from magnetar.runtime.supervisor import Supervisor
from magnetar.v1 import detection_pb2 as pb

SAMPLE_S = 0.5
"""While all is well, one bookie after another is probed with this pause and this timeout."""
CHECK_S = 1.0
"""The duration of a check of all bookies."""

CUT_OFF = "it could not reach bookies that other brokers reach"
SUSPECTED = "other brokers could not reach it"

log = structlog.get_logger("magnetar.detection")


class FitnessTask:
    """Keeps `Ownership.unfit` up to date."""

    def __init__(
        self,
        *,
        settings: BrokerSettings,
        view: ClusterView,
        ownership: Ownership,
        served: ServedShards,
        peers: Peers,
        bookies: BookieProbes,
        sessions: Sessions,
        detector: DetectorTask,
        tasks: Supervisor,
    ) -> None:
        self._lease_s = settings.lease_s
        self._ack_quorum = settings.ack_quorum
        self._view = view
        self._ownership = ownership
        self._served = served
        self._peers = peers
        self._bookies = bookies
        self._sessions = sessions
        self._detector = detector
        self._tasks = tasks
        self._now = asyncio.get_running_loop().time
        self._core = Fitness(settings.ack_quorum)
        self._samples = 0

    def start(self) -> None:
        self._view.on_session_end(self._session_ended)
        self._tasks.every(SAMPLE_S, self._round, "check the links to bookies")
        self._tasks.every(self._lease_s, self._check_session, "check the session")

    def problems(self) -> list[str]:
        problem = (
            f"broker {self._ownership.broker_id} accepts no shards, because {self._ownership.unfit}: check its network "
            f"and its host; it returns when its links have worked for {self._core.stable_s:g} s"
        )
        return [problem] if self._ownership.unfit else []

    @rpc("ProbeBookies", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def probe_bookies(self, _request: pb.ProbeBookiesRequest, _context: Context) -> pb.ProbeBookiesResponse:
        return pb.ProbeBookiesResponse(reached=sorted(await self._bookies.reached(self._bookies.names(), SAMPLE_S)))

    # --- the session ---

    def _session_ended(self, ended: LiveBroker) -> None:
        if ended.owner == self._ownership.session and ended.end_reason:
            self._withdraw(ended.owner, CUT_OFF if ended.end_reason == Reason.UNFIT else SUSPECTED)

    async def _check_session(self) -> None:
        """Notices an ended session that the watch did not report. Its lease is still renewed, so nothing else would."""
        session = self._ownership.session
        with suppress(MetadataError):
            if session is not None and self._detector.heard_at is not None and await self._sessions.has_ended(session):
                self._ownership.register_again(session, self._ownership.unfit)

    def _withdraw(self, ended: Owner, why: str) -> None:
        if ended != self._ownership.session or self._ownership.is_stopping:
            return
        if not self._ownership.unfit:
            self._core.became_unfit(self._now())
        log.warning("this broker is unfit and gives up its shards", reason=why, stable_s=self._core.stable_s)
        self._ownership.register_again(ended, why)
        for shard in list(self._served):
            self._served.release(shard, f"the broker gave up its shards, because {why}")
        self._tasks.keep_running(partial(self._sessions.end_duties, ended.broker_id), "give up elected duties")

    async def _end_session(self, session: Owner, why: str) -> None:
        if await self._sessions.end(session, Reason.UNFIT, [session]):
            self._withdraw(session, why)

    # --- the links ---

    async def _round(self) -> None:
        session = self._ownership.session
        if session is None:
            return
        with suppress(MetadataError):  # No shard can move without the metadata store.
            if (seen := self._view.living(session)) is not None and seen.unfit != self._ownership.unfit:
                await self._ownership.announce()
            if self._ownership.unfit:
                await self._check_unfit(session)
            elif self._detector.neighbours_of(session) and not await self._sample():
                await self._check_fit(session)

    async def _sample(self) -> bool:
        """Returns whether the next bookie responds."""
        self._samples += 1
        names = self._bookies.names()
        return not names or bool(await self._bookies.reached([names[self._samples % len(names)]], SAMPLE_S))

    async def _check_fit(self, session: Owner) -> None:
        """Repeats the check until all bookies respond or the session ends."""
        while session == self._ownership.session:
            late_s = self._detector.late_s()
            check = await self._check(session)
            if check.reached >= set(self._bookies.names()):
                self._core.all_responded()
                return
            if self._detector.late_s() == late_s and self._core.should_withdraw(check):
                await self._end_session(session, CUT_OFF)

    async def _check_unfit(self, session: Owner) -> None:
        check = await self._check(session)
        if session != self._ownership.session:
            return
        heard_at, is_observed = self._detector.heard_at, bool(self._detector.neighbours_of(session))
        is_heard = not is_observed or (heard_at is not None and self._now() - heard_at < SILENCE_S_MIN)
        is_needed = all(one.leaving or one.owner.broker_id == session.broker_id for one in self._view.brokers())
        if self._core.may_return(check, self._now(), is_heard=is_heard, is_needed=is_needed):
            log.warning("this broker is fit again")
            await self._ownership.become_fit()
        elif not is_needed and self._ownership.mine():
            # It claimed these shards while no broker was fit, or their opening was in progress when it withdrew.
            await self._end_session(session, self._ownership.unfit)

    async def _check(self, session: Owner) -> Check:
        ends_at, names = self._now() + CHECK_S, self._bookies.names()
        ends = [(shard.log, shard.log.end_offset) for shard in self._served]
        peers = sorted(self._detector.neighbours_of(session), key=lambda one: one.leaving)[:WITNESSES]
        reached, reports = await asyncio.gather(
            self._bookies.reached(names, CHECK_S), asyncio.gather(*map(self._reached_by, peers))
        )
        if len(reached) < len(names):
            await asyncio.sleep(max(0.0, ends_at - self._now()))  # A refused connection fails at once.
        of_peers = [report for report in reports if report is not None]
        has_successor = any(not one.leaving for one in self._detector.neighbours_of(session))
        return Check(
            reached,
            of_peers,
            is_stalled=any(one.end_offset == end and one.stalled_because() for one, end in ends),
            has_stored=any(one.end_offset > end for one, end in ends),
            is_isolated=not of_peers and has_successor and len(names) >= self._ack_quorum,
        )

    async def _reached_by(self, peer: LiveBroker) -> set[str] | None:
        method, request = SERVICE + "ProbeBookies", pb.ProbeBookiesRequest()
        try:
            response = await self._peers.call(peer.address, method, request, pb.ProbeBookiesResponse, CHECK_S)
        except RpcError:
            return None
        return set(response.reached)
