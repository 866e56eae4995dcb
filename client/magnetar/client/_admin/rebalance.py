"""The admin API that rebalances bookies and brokers, and verifies the copied data."""

import builtins
import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Literal

from magnetar.client._admin.ledger_verification import LedgerVerification, LedgerVerifier
from magnetar.client._admin.rebalance_results import (
    THROTTLE_DEFAULT,
    AutoBalancing,
    RebalanceOperation,
    RebalancePlan,
    RebalanceVerification,
    balancing_of,
    described_operation,
    goal_message,
    move_of,
    operation_of,
    plan_of,
)
from magnetar.client._admin.rebalance_results import BookieShare as BookieShare
from magnetar.client._admin.rebalance_results import BookieTraffic as BookieTraffic
from magnetar.client._admin.rebalance_results import BrokerBalance as BrokerBalance
from magnetar.client._admin.rebalance_results import BrokerTraffic as BrokerTraffic
from magnetar.client._admin.rebalance_results import RebalanceMove as RebalanceMove
from magnetar.client._core.names import full_topic
from magnetar.client._core.throttles import AUTO, BOOKIE_THROTTLE_DEFAULT, Throttle, rate_of
from magnetar.client.errors import InvalidArgument, LedgerNotFound
from magnetar.v1 import metadata_pb2, rebalance_pb2

RebalanceGoal = Literal["bytes", "segments", "brokers"]

MOVES_PAGE = 5_000
MARK_BYTES = 16


class Rebalance(LedgerVerifier):
    """Moves closed segments between bookies, or shards between brokers, until they are evenly distributed.

    The cluster runs operations independently of the client. Every method raises OperationRefused if the change is not
    possible now.
    """

    async def plan(
        self,
        *,
        goal: RebalanceGoal = "bytes",
        max_bytes: int | None = None,
        topic: str | None = None,
        drain: Sequence[str] = (),
    ) -> RebalancePlan:
        """Returns a plan of moves, based on the cluster's current state.

        Args:
            goal: "bytes" and "segments" balance bookies. "brokers" balances brokers.
            max_bytes: If set, the maximum number of bytes to move. Does not apply to the goal "brokers".
            topic: If set, the plan covers only this topic.
            drain: The bookies to empty. Their drains start when the plan is applied.
        """
        request = rebalance_pb2.PlanRebalanceRequest(
            goal=goal_message(goal),
            max_bytes=max_bytes,
            topic="" if topic is None else full_topic(topic),
            drain=[drain] if isinstance(drain, str) else drain,
        )
        found = plan_of(await self._ask("PlanRebalance", request, rebalance_pb2.PlanRebalanceResponse))
        if drain and not found.drain:
            raise InvalidArgument("the broker's version cannot drain bookies in a plan: upgrade it first")
        return found

    async def auto(
        self,
        *,
        enabled: bool | None = None,
        throttle: Throttle | None = None,
        delay: float | None = None,
        dry_run: bool = False,
    ) -> AutoBalancing:
        """Returns the state of automatic balancing, after changing the settings that are given.

        Args:
            enabled: Turns balancing on or off. True also lets it change what earlier operations have done.
            throttle: The limit on the copy rate of each bookie that receives data, in bytes per second, from the next
                round on. "auto" lifts the limit.
            delay: The seconds for which the servers must be unchanged before segments move.
            dry_run: If true, nothing is changed.
        """
        request = rebalance_pb2.ConfigureBalancingRequest(
            bytes_per_s=_throttle(throttle, BOOKIE_THROTTLE_DEFAULT) or None,
            adaptive=throttle == AUTO,
            delay_s=delay,
            dry_run=dry_run,
        )
        if enabled is not None:
            request.enabled = enabled
        call = self._ask if (enabled, throttle, delay) == (None, None, None) else self._call
        return balancing_of(await call("ConfigureBalancing", request, rebalance_pb2.ConfigureBalancingResponse))

    async def apply(
        self, plan: RebalancePlan, *, throttle: Throttle | None = None, dry_run: bool = False
    ) -> RebalanceOperation:
        """Starts an operation that executes a plan. The operation continues without the client.

        Args:
            plan: The plan.
            throttle: The rate limit in bytes per second, or "auto" to copy as fast as clients permit. The default is a
                saved plan's throttle, or else 50 MB/s. Does not apply to shard moves.
            dry_run: If true, nothing is changed.

        Returns:
            The new operation.

        Raises:
            OperationRefused: The cluster has changed too much since the plan was created, or a bookie lacks disk space.
        """
        throttle = _throttle_of(plan) if throttle is None else throttle
        request = rebalance_pb2.ApplyRebalanceRequest(
            revision=plan.revision,
            drain=plan.drain,
            goal=goal_message(plan.goal),
            moves=[
                rebalance_pb2.RebalanceMove(
                    ledger_id=m.ledger, shard_id=m.shard, source=m.source, target=m.target, size_bytes=m.bytes
                )
                for m in plan.moves
            ],
            bytes_per_s=_throttle(throttle),
            adaptive=throttle == AUTO,
            mark=secrets.token_bytes(MARK_BYTES),
            dry_run=dry_run,
        )
        response = await self._call("ApplyRebalance", request, rebalance_pb2.ApplyRebalanceResponse)
        return replace(described_operation(response.operation), notes=tuple(response.notes))

    async def list(self) -> builtins.list[RebalanceOperation]:
        """Returns all operations that the cluster remembers, oldest first."""
        response = await self._ask(
            "ListRebalances", rebalance_pb2.ListRebalancesRequest(), rebalance_pb2.ListRebalancesResponse
        )
        return [operation_of(one) for one in response.operations]

    async def status(self, operation: str | None = None) -> RebalanceOperation:
        """Returns an operation and its progress. The default is the newest unfinished operation, or else the newest."""
        request = rebalance_pb2.DescribeRebalanceRequest(operation_id=operation or "")
        response = await self._ask("DescribeRebalance", request, rebalance_pb2.DescribeRebalanceResponse)
        return described_operation(response.operation)

    async def moves(
        self, operation: str, *, active: bool = False, skip: int = 0, count: int = 100
    ) -> tuple[RebalanceMove, ...]:
        """Returns the moves of an operation in the order of its plan, each with its source, target and state.

        Args:
            operation: The operation id.
            active: If true, returns only the moves that bookies have been told to carry out now. If the operation
                balances brokers, returns only the moves that have not happened yet.
            skip: The number of moves to omit, for reading later pages.
            count: The maximum number of moves to return, up to 5,000.
        """
        if not (0 <= skip < 1 << 32 and 0 < count <= MOVES_PAGE):
            raise InvalidArgument(
                f"skip must be 0 to 2^32 - 1, and count 1 to {MOVES_PAGE} (skip=`{skip}` count=`{count}`)"
            )
        request = rebalance_pb2.ListRebalanceMovesRequest(operation_id=operation, skip=skip, limit=count, active=active)
        page = await self._ask("ListRebalanceMoves", request, rebalance_pb2.ListRebalanceMovesResponse)
        return tuple(map(move_of, page.moves))

    async def throttle(self, operation: str, throttle: Throttle, *, dry_run: bool = False) -> RebalanceOperation:
        """Changes the operation's total copy rate limit, in bytes per second. "auto" lifts the limit."""
        return await self._change(operation, throttle=throttle, dry_run=dry_run)

    async def pause(self, operation: str, *, dry_run: bool = False) -> RebalanceOperation:
        """Pauses the operation. No new copies start, and copies in progress are completed."""
        return await self._change(operation, metadata_pb2.OPERATION_STATE_PAUSED, dry_run=dry_run)

    async def resume(self, operation: str, *, dry_run: bool = False) -> RebalanceOperation:
        """Resumes a paused operation."""
        return await self._change(operation, metadata_pb2.OPERATION_STATE_RUNNING, dry_run=dry_run)

    async def cancel(self, operation: str, *, dry_run: bool = False) -> RebalanceOperation:
        """Cancels the operation, its drains and its unfinished copies. Completed moves remain; see `rollback`."""
        return await self._change(operation, metadata_pb2.OPERATION_STATE_CANCELLED, dry_run=dry_run)

    async def rollback(
        self, operation: str, *, throttle: Throttle | None = None, dry_run: bool = False
    ) -> RebalanceOperation:
        """Starts an operation that reverts the moves of a finished operation, by default with the same throttle."""
        request = rebalance_pb2.RollBackRebalanceRequest(
            operation_id=operation,
            bytes_per_s=_throttle(throttle),
            adaptive=throttle == AUTO,
            mark=secrets.token_bytes(MARK_BYTES),
            dry_run=dry_run,
        )
        response = await self._call("RollBackRebalance", request, rebalance_pb2.RollBackRebalanceResponse)
        return replace(described_operation(response.operation), notes=tuple(response.notes))

    async def verify(
        self, operation: str | None = None, *, on_ledger: Callable[[LedgerVerification], None] | None = None
    ) -> RebalanceVerification:
        """Compares all replicas of every ledger that the operation moved.

        Args:
            operation: The operation id. The default is the same as for `status`.
            on_ledger: A callback that receives the result for each ledger.

        Raises:
            InvalidArgument: The operation moved shards, so it copied no data.
        """
        described = await self.status(operation)
        name = described.operation
        if described.of_brokers:
            raise InvalidArgument(
                f"the operation moved shards and copied nothing, so there is nothing to verify (operation=`{name}`)"
            )
        found = RebalanceVerification(name, 0, 0, 0, 0, 0, ())
        skip, more, verified = 0, True, set()
        while more:
            request = rebalance_pb2.ListRebalanceMovesRequest(operation_id=name, skip=skip, limit=MOVES_PAGE)
            page = await self._ask("ListRebalanceMoves", request, rebalance_pb2.ListRebalanceMovesResponse)
            for move in page.moves:
                if move.state == metadata_pb2.MOVE_STATE_DONE and move.ledger_id not in verified:
                    verified.add(move.ledger_id)
                    found = await self._verify_one(found, move.ledger_id, on_ledger)
            skip, more = skip + len(page.moves), page.more and bool(page.moves)
        return found

    async def _verify_one(
        self,
        found: RebalanceVerification,
        ledger: int,
        on_ledger: Callable[[LedgerVerification], None] | None,
    ) -> RebalanceVerification:
        try:
            one = await self._verify_ledger(ledger)
        except LedgerNotFound:
            return replace(found, trimmed=found.trimmed + 1)
        if on_ledger is not None:
            on_ledger(one)
        return replace(
            found,
            ledgers=found.ledgers + 1,
            entries=found.entries + one.entries,
            copies=found.copies + one.copies,
            bytes=found.bytes + one.bytes,
            problems=(*found.problems, *one.problems),
        )

    async def _change(
        self,
        operation: str,
        state: metadata_pb2.OperationState = metadata_pb2.OPERATION_STATE_UNSPECIFIED,
        *,
        throttle: Throttle | None = None,
        dry_run: bool,
    ) -> RebalanceOperation:
        request = rebalance_pb2.ChangeRebalanceRequest(
            operation_id=operation,
            state=state,
            bytes_per_s=_throttle(throttle),
            adaptive=throttle == AUTO,
            dry_run=dry_run,
        )
        response = await self._call("ChangeRebalance", request, rebalance_pb2.ChangeRebalanceResponse)
        return operation_of(response.operation)


def _throttle(given: Throttle | None, default: int = THROTTLE_DEFAULT) -> int:
    if (throttle := rate_of(given, default)) is None:
        return 0
    if throttle <= 0:
        raise InvalidArgument(
            f"a throttle must be above zero bytes per second: use pause() to stop an operation (throttle=`{throttle}`)"
        )
    return throttle


def _throttle_of(plan: RebalancePlan) -> int | None:
    if plan.of_brokers:
        return None
    return THROTTLE_DEFAULT if plan.throttle is None else plan.throttle
