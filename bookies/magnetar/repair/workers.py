"""Runs a bookie's background repair tasks.

The bookie copies ledgers that need another replica, and scrubs its own entries (checks them for damage). It also takes
part in the election of the auditor, which is the one bookie that looks for ledgers with missing replicas.

The process of the elected auditor also runs the operations that rebalance bookies, and starts them automatically.
"""

from collections.abc import Awaitable, Callable, Collection, Coroutine
from functools import partial
from typing import Any

import structlog
from prometheus_client import CollectorRegistry

from magnetar.ledger.pacing.pacer import Pacer
from magnetar.ledger.placement.promises import ReadPromises, no_promises
from magnetar.ledger.priority import Priority
from magnetar.ledger.transport.bookie_rpc import BookieRpc, Bookies
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BookieRegistration
from magnetar.metadata.store import Compare, MetadataStore
from magnetar.repair.audit_task import AuditTask
from magnetar.repair.balancing.balancer_task import Lifetimes, balance
from magnetar.repair.displaced_copies import DisplacedCopies
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.reachability import Reachability
from magnetar.repair.rebalance.open_segments import measure_open_segments
from magnetar.repair.rebalance.operations_task import OperationsTask
from magnetar.repair.replicator import Replicator
from magnetar.repair.scrub import Scrubber, StoredPosition
from magnetar.repair.space import UNLIMITED
from magnetar.runtime.clock import wall_clock_us
from magnetar.runtime.supervisor import Supervisor


class RepairWorkers:
    """The repair tasks of one bookie. Call `start` once the bookie is registered, and `stop` before it stops.

    Args:
        unknown_below: Ledgers with lower ids may have missing entries that have no copy task. 0 if there are none.
        note_gaps: Called once all those missing entries have a copy task. Returns False if it must be called again.
        displaced: Returns the ledgers that this bookie stores although their records assign them to other bookies.
        found_elsewhere: Called for each displaced ledger that is stored on all the bookies that its record lists.
        room: Returns how many bytes drains and rebalances may still copy to this bookie.
        priority: Makes copies give way to this bookie's live traffic.
        lifetimes: The lifetimes of segments. Without them, this bookie does not balance automatically.
        promises: Reads the replicas that the policies demand.
        reachability: Knows which brokers reach this bookie. None if brokers send no probes.
        pacer: Decides how fast copies and the scrub run.
        scrub_position: Keeps the scrub's position across restarts.
    """

    def __init__(
        self,
        bookie_id: str,
        local: BookieRpc,
        bookies: Bookies,
        store: MetadataStore,
        keyspace: Keyspace,
        registry: CollectorRegistry,
        *,
        unknown_below: int,
        note_gaps: Callable[[], Awaitable[bool]],
        displaced: Callable[[], Collection[int]] = tuple,
        found_elsewhere: Callable[[int], object] = lambda _: None,
        room: Callable[[], int] = lambda: UNLIMITED,
        priority: Priority | None = None,
        lifetimes: Lifetimes | None = None,
        promises: ReadPromises = no_promises,
        now_us: Callable[[], int] = wall_clock_us,
        reachability: Reachability | None = None,
        pacer: Pacer | None = None,
        scrub_position: StoredPosition | None = None,
    ) -> None:
        self._bookies = bookies
        self._last_seen = last_seen = dict[str, BookieRegistration]()
        self._unsubscribe: Callable[[], None] = lambda: None
        metrics = RepairMetrics.of(registry)
        self.tasks = Supervisor(structlog.get_logger("magnetar.repair"))
        metrics.failing_tasks.labels(bookie_id).set_function(lambda: len(self.tasks.problems()))
        self.replicator = Replicator(
            bookie_id,
            local,
            bookies,
            store,
            keyspace,
            metrics,
            now_us=now_us,
            room=room,
            priority=priority,
            reachability=reachability,
            pacer=pacer,
        )
        self.scrubber = Scrubber(
            bookie_id,
            local,
            self.replicator,
            store,
            keyspace,
            metrics,
            unknown_below=unknown_below,
            note_gaps=note_gaps,
            stored=scrub_position,
            now_us=now_us,
        )
        self.displaced_copies = DisplacedCopies(
            bookie_id, local, self.replicator, bookies, store, keyspace, displaced, found_elsewhere, now_us, promises
        )
        operations = OperationsTask(store, keyspace, metrics, now_us=now_us)
        duties: list[Callable[[Compare], Coroutine[Any, Any, None]]] = [operations.run]
        if lifetimes is not None:
            measure = partial(measure_open_segments, ClusterRecords(store, keyspace), bookies)
            duties.append(partial(balance, store, keyspace, metrics, lifetimes, measure, promises, now_us, self.tasks))
        self.audit_task = AuditTask(
            bookie_id, store, keyspace, metrics, now_us=now_us, duties=duties, promises=promises, last_seen=last_seen
        )
        for part in (self.replicator, self.scrubber, self.displaced_copies, operations, self.audit_task):
            self.tasks.adopt(part.supervisor)

    def start(self) -> None:
        self._remember_bookies()
        self._unsubscribe = self._bookies.on_change(self._remember_bookies)
        self.replicator.start()
        self.scrubber.start()
        self.displaced_copies.start()
        self.audit_task.start()

    def _remember_bookies(self) -> None:
        """Keeps the registrations, because the auditor may be elected only after a bookie has lost its own."""
        self._last_seen.update({bookie.bookie_id: bookie for bookie in self._bookies.registered()})

    async def stop(self) -> None:
        self._unsubscribe()
        await self.audit_task.stop()
        await self.displaced_copies.stop()
        await self.scrubber.stop()
        await self.replicator.stop()
