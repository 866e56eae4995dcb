"""Admin handlers for rebalancing: plan, apply, show, change and roll back.

Any broker can handle these requests: it builds plans from the metadata store and records operations there. The elected
auditor moves ledgers between bookies, and the elected balancer moves shards between brokers. The handlers do not wait
for the moves.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from heapq import nlargest

from magnetar.broker.admin.bookies import BookieAdmin
from magnetar.catalog.errors import topic_name
from magnetar.catalog.topics import TopicCatalog
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import encode_operation
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    NEW_COPY,
    CopyMove,
    Goal,
    Move,
    MoveState,
    Operation,
    OperationState,
    ShardMove,
    ShardOperation,
)
from magnetar.metadata.store import Compare, MetadataStore
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.placement.balancing.operations import ShardOperations
from magnetar.placement.balancing.planner import ShardPlan
from magnetar.repair.rebalance.move_rules import SKIPPED_DELETED
from magnetar.repair.rebalance.open_segments import measure_open_segments
from magnetar.repair.rebalance.planner import Plan
from magnetar.repair.rebalance.requests import InvalidOperation, Ordered, RebalanceRequests, no_throttle
from magnetar.v1 import metadata_pb2
from magnetar.v1 import rebalance_pb2 as pb

MOVES_PAGE_MAX = 5_000
SKIPPED_SHOWN_MAX = 20
MARK_BYTES_MAX = 64
OPEN_SEGMENTS_MAX = 4_000
"""A plan looks up the bookies of this many open segments. Smaller ones count as data that can never move."""
DRAINS_MAX = 20
"""The drains of a plan start in one transaction."""


class RebalanceAdmin:
    def __init__(
        self,
        topics: TopicCatalog,
        rebalances: RebalanceRequests,
        shard_operations: ShardOperations,
        bookies: BookieAdmin,
        directory: Bookies,
        store: MetadataStore,
        keyspace: Keyspace,
    ) -> None:
        self._bookies = bookies
        self._directory = directory
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)
        self._topics = topics
        self._requests = rebalances
        self._shard_operations = shard_operations

    # --- changing ---

    @rpc("PlanRebalance", needs=Rule.OPERATE, changes=Changes.NOTHING)
    async def plan(self, request: pb.PlanRebalanceRequest, _context: Context) -> pb.PlanRebalanceResponse:
        shards = None
        if request.topic:
            layout = await self._topics.get(topic_name(request.topic))
            shards = {shard.shard_id for shard in layout.shards}
        max_bytes = request.max_bytes if request.HasField("max_bytes") else None
        drain = _drain(request)
        if drain and (request.topic or max_bytes is not None):
            raise invalid_argument("a drain moves everything off a bookie: leave out --max-bytes and --topic")
        if request.goal != metadata_pb2.GOAL_BROKERS:
            goal, (open_bytes, by_shard) = _goal(request.goal), await self._bookies.open_bytes()
            warnings = (await self._check_drain(drain))[1] if drain else ()
            largest = set(nlargest(OPEN_SEGMENTS_MAX, by_shard, key=by_shard.__getitem__))
            segments = await measure_open_segments(self._records, self._directory, largest)
            found = await self._requests.plan(
                goal, max_bytes=max_bytes, shards=shards, drain=drain, open_bytes=open_bytes, open_segments=segments
            )
            return _plan(replace(found, notes=(*warnings, *found.notes)), drain)
        if max_bytes is not None:
            raise InvalidOperation("shards move by hand-off, which copies no bytes: use --topic instead of --max-bytes")
        return _shard_plan(await self._shard_operations.plan(shards))

    async def _check_drain(self, bookies: Sequence[str]) -> tuple[Sequence[Compare], Sequence[str]]:
        checked = await self._bookies.check_drain(bookies)
        for name in bookies:
            if await self._store.get(self._keyspace.bookie_drain(name)) is not None:
                raise InvalidOperation(f"the bookie is already draining: leave it out, or undrain it (bookie=`{name}`)")
        return checked

    async def _drain_conditions(self, bookies: Sequence[str]) -> Sequence[Compare]:
        return (await self._check_drain(bookies))[0]

    @rpc("ApplyRebalance", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def apply(self, request: pb.ApplyRebalanceRequest, _context: Context) -> pb.ApplyRebalanceResponse:
        mark, dry_run, drain = _mark(request.mark), request.dry_run, _drain(request)
        if request.goal != metadata_pb2.GOAL_BROKERS:
            goal, rate = _goal(request.goal), request.bytes_per_s
            copies = [_copy_move(move, goal) for move in request.moves]
            ordered = await self._requests.apply(
                goal,
                request.revision,
                copies,
                rate,
                mark,
                adaptive=request.adaptive,
                drain=drain,
                check_drain=self._drain_conditions,
                dry_run=dry_run,
            )
        elif request.bytes_per_s:
            raise no_throttle()
        else:
            hand_offs = [_shard_move(move) for move in request.moves]
            ordered = await self._shard_operations.apply(request.revision, hand_offs, mark, dry_run=dry_run)
        return pb.ApplyRebalanceResponse(operation=_description(ordered), notes=ordered.notes)

    @rpc("RollBackRebalance", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def roll_back(self, request: pb.RollBackRebalanceRequest, _context: Context) -> pb.RollBackRebalanceResponse:
        name, rate, mark = request.operation_id, request.bytes_per_s, _mark(request.mark)
        if not isinstance((await self._requests.operation(name)).operation, ShardOperation):
            ordered = await self._requests.roll_back(
                name, rate, mark, adaptive=request.adaptive, dry_run=request.dry_run
            )
        elif rate:
            raise no_throttle()
        else:
            ordered = await self._shard_operations.roll_back(name, mark, dry_run=request.dry_run)
        return pb.RollBackRebalanceResponse(operation=_description(ordered), notes=ordered.notes)

    @rpc("ChangeRebalance", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def change(self, request: pb.ChangeRebalanceRequest, _context: Context) -> pb.ChangeRebalanceResponse:
        state = _new_state(request.state)
        changed = await self._requests.change(
            request.operation_id,
            state=state,
            bytes_per_s=request.bytes_per_s,
            adaptive=request.adaptive,
            dry_run=request.dry_run,
        )
        return pb.ChangeRebalanceResponse(operation=_operation(changed))

    # --- reading ---

    @rpc("ListRebalances", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def list(self, _request: pb.ListRebalancesRequest, _context: Context) -> pb.ListRebalancesResponse:
        operations = [_operation(one) for one in await self._requests.operations()]
        return pb.ListRebalancesResponse(operations=operations)

    @rpc("DescribeRebalance", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def describe(self, request: pb.DescribeRebalanceRequest, _context: Context) -> pb.DescribeRebalanceResponse:
        name = request.operation_id
        ordered = await (self._requests.operation(name) if name else self._requests.current())
        return pb.DescribeRebalanceResponse(operation=_description(ordered))

    @rpc("ListRebalanceMoves", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def list_moves(
        self, request: pb.ListRebalanceMovesRequest, _context: Context
    ) -> pb.ListRebalanceMovesResponse:
        if request.limit > MOVES_PAGE_MAX:
            raise invalid_argument(
                f"a page has at most {MOVES_PAGE_MAX} moves: request several pages (limit=`{request.limit}`)"
            )
        moves = (await self._requests.operation(request.operation_id)).moves
        if request.active:
            tasks = [stored.task for stored in await self._records.copy_tasks()]
            copying = {(task.ledger_id, task.target) for task in tasks if task.operation == request.operation_id}
            moves = tuple(
                move
                for move in moves
                if move.state is MoveState.PENDING
                if isinstance(move, ShardMove) or (move.ledger_id, move.target) in copying
            )
        end = request.skip + (request.limit or MOVES_PAGE_MAX)
        page = [_move(move) for move in moves[request.skip : end]]
        return pb.ListRebalanceMovesResponse(moves=page, more=end < len(moves))


# Requests.


def _goal(value: int) -> Goal:
    try:
        return Goal(value)
    except ValueError:
        raise invalid_argument(f"unknown goal: use bytes, segments or brokers (goal=`{value}`)") from None


def _drain(request: pb.PlanRebalanceRequest | pb.ApplyRebalanceRequest) -> list[str]:
    drain = sorted(set(request.drain))
    if drain and request.goal == metadata_pb2.GOAL_BROKERS:
        raise invalid_argument("a plan can only drain bookies: use `magnetar brokers drain` for brokers")
    if len(drain) > DRAINS_MAX:
        raise invalid_argument(f"a plan drains at most {DRAINS_MAX} bookies: use several (bookies=`{len(drain)}`)")
    return drain


def _new_state(value: int) -> OperationState | None:
    if value == metadata_pb2.OPERATION_STATE_UNSPECIFIED:
        return None
    allowed = {OperationState.RUNNING, OperationState.PAUSED, OperationState.CANCELLED}
    state = next((state for state in allowed if state.value == value), None)
    if state is None:
        raise invalid_argument(f"an operation can only be paused, resumed or cancelled (state=`{value}`)")
    return state


def _mark(mark: bytes) -> bytes:
    if not 0 < len(mark) <= MARK_BYTES_MAX:
        raise invalid_argument(
            f"the request needs an idempotency key: set the field `mark` to 1 to {MARK_BYTES_MAX} random bytes "
            f"(bytes=`{len(mark)}`)"
        )
    return mark


def _copy_move(move: pb.RebalanceMove, goal: Goal) -> CopyMove:
    _check_move(move, move.ledger_id > 0 and not move.shard_id, f"{goal.name.lower()} can only move ledgers")
    return CopyMove(move.ledger_id, move.source, move.target, move.size_bytes)


def _shard_move(move: pb.RebalanceMove) -> ShardMove:
    _check_move(move, move.shard_id > 0 and not move.ledger_id, "brokers can only move shards")
    return ShardMove(move.shard_id, move.source, move.target)


def _check_move(move: pb.RebalanceMove, has_its_id: bool, rule: str) -> None:
    ids = f"ledger=`{move.ledger_id}` shard=`{move.shard_id}`"
    if not move.source or not move.target:
        raise invalid_argument(f"a move needs a source and a target {ids}")
    if not has_its_id:
        raise invalid_argument(f"a plan with the goal {rule} {ids}")


# Responses.


def _plan(plan: Plan, drain: Sequence[str]) -> pb.PlanRebalanceResponse:
    return pb.PlanRebalanceResponse(
        drain=drain,
        revision=plan.revision,
        goal=plan.goal.value,  # type: ignore[arg-type]  # same numbers
        moves=[_move(move) for move in plan.moves],
        bookies=[pb.BookieShare(**asdict(share)) for share in plan.shares],
        skew_before=plan.skew_before,
        skew_after=plan.skew_after,
        notes=plan.notes,
    )


def _shard_plan(plan: ShardPlan) -> pb.PlanRebalanceResponse:
    moves = [_move(move) for move in plan.moves]
    for move in moves:
        move.load = plan.weights.get(move.shard_id, 0.0)
    return pb.PlanRebalanceResponse(
        revision=plan.revision,
        goal=metadata_pb2.GOAL_BROKERS,
        moves=moves,
        brokers=[
            pb.BrokerBalance(
                broker_id=one.broker_id,
                shards_before=one.shards_before,
                shards_after=one.shards_after,
                load_before=one.load_before,
                load_after=one.load_after,
            )
            for one in plan.brokers
        ],
        skew_before=plan.skew_before,
        skew_after=plan.skew_after,
        notes=plan.notes,
    )


def _move(move: Move) -> pb.RebalanceMove:
    shown = pb.RebalanceMove(
        source=move.source,
        target=move.target,
        state=move.state.value,  # type: ignore[arg-type]  # same numbers
        reason=move.reason,
    )
    if isinstance(move, ShardMove):
        shown.shard_id = move.shard_id
    else:
        shown.ledger_id, shown.size_bytes = move.ledger_id, move.size_bytes
    return shown


def _operation(operation: Operation) -> metadata_pb2.Operation:
    return metadata_pb2.Operation.FromString(encode_operation(operation))


def _description(ordered: Ordered) -> pb.RebalanceDescription:
    skipped = [move for move in ordered.moves if move.state is MoveState.SKIPPED]
    return pb.RebalanceDescription(
        operation=_operation(ordered.operation),
        bookies=_traffic([move for move in ordered.moves if isinstance(move, CopyMove)]),
        brokers=_shard_traffic([move for move in ordered.moves if isinstance(move, ShardMove)]),
        skipped=[_move(move) for move in skipped[:SKIPPED_SHOWN_MAX]],
        moves_deleted=sum(move.reason == SKIPPED_DELETED for move in skipped),
    )


def _traffic(moves: Sequence[CopyMove]) -> Iterable[pb.BookieTraffic]:
    bookies: defaultdict[str, pb.BookieTraffic] = defaultdict(pb.BookieTraffic)
    for move in moves:
        if move.state is MoveState.SKIPPED:
            continue
        done = move.size_bytes if move.state is MoveState.DONE else 0
        bookies[move.source].bytes_out += move.size_bytes
        bookies[move.source].bytes_out_done += done
        bookies[move.target].bytes_in += move.size_bytes
        bookies[move.target].bytes_in_done += done
    bookies.pop(NEW_COPY, None)
    for name, traffic in sorted(bookies.items()):
        traffic.bookie_id = name
        yield traffic


def _shard_traffic(moves: Sequence[ShardMove]) -> Iterable[pb.BrokerTraffic]:
    brokers: defaultdict[str, pb.BrokerTraffic] = defaultdict(pb.BrokerTraffic)
    for move in moves:
        if move.state is MoveState.SKIPPED:
            continue
        done = move.state is MoveState.DONE
        brokers[move.source].shards_out += 1
        brokers[move.source].shards_out_done += done
        brokers[move.target].shards_in += 1
        brokers[move.target].shards_in_done += done
    for name, traffic in sorted(brokers.items()):
        traffic.broker_id = name
        yield traffic
