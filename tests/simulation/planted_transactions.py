"""Planted bugs in transactions. See `planted.py`."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from magnetar.client._fetcher.transaction_acks import StreamClaim
from magnetar.client._senders.transaction_sends import TransactionSends
from magnetar.client._transactions.coordinator import Coordinator
from magnetar.client.errors import TransactionAborted, TransactionUnknown
from magnetar.managed_log.cursors.cursor import CursorTable
from magnetar.managed_log.cursors.transactions import PieceKind, TransactionTable
from magnetar.managed_log.log import ManagedLog
from magnetar.shard.subscriptions import queue_subscription, stream_subscription
from magnetar.transactions import participants
from magnetar.transactions.id_shard import IdShard
from magnetar.transactions.settling import Settler


def reads_pass_the_stable_offset() -> None:
    ManagedLog.stable_offset = ManagedLog.end_offset


def snapshot_omits(kind: PieceKind) -> Callable[[], None]:
    def plant() -> None:
        bitmaps = TransactionTable._bitmaps
        TransactionTable._bitmaps = lambda table: (one for one in bitmaps(table) if one[0] is not kind)

    return plant


def replay_ignores_tags() -> None:
    TransactionTable.replay = lambda *_: None


def replay_revives_a_settled_part() -> None:
    def planted(table: TransactionTable, tag: bytes, first_offset: int, end_offset: int) -> None:
        if first_offset >= table.covered_offset:
            table.add(tag, first_offset, end_offset)

    TransactionTable.replay = planted


def forgotten_counts_as_committed() -> None:
    settle = ManagedLog.settle
    ManagedLog.settle = lambda log, tag, committed: settle(log, tag, committed is not False)


def participant_never_asks() -> None:
    participants.Participants.watch = lambda *_: None


def open_transaction_never_times_out() -> None:
    start_timeout = IdShard._start_timeout
    IdShard._start_timeout = lambda ids, record, _: start_timeout(ids, record, 1e6)


def unavailable_shard_counts_as_settled() -> None:
    try_at = Settler._try_at

    async def planted(self: Settler, address: str, tag: bytes, committed: bool, group: Any, unsettled: Any) -> None:
        await try_at(self, address, tag, committed, group, unsettled)
        unsettled -= set(group)

    Settler._try_at = planted


def new_coordinator_does_not_settle() -> None:
    start_settling = IdShard._start_settling
    IdShard._start_settling = lambda ids, *arguments: start_settling(ids, *arguments) if ids.loading.done() else None


def commit_before_the_messages_are_durable() -> None:
    async def planted(_: TransactionSends) -> None:
        pass

    TransactionSends.confirmed = planted


def commit_omits_a_shard() -> None:
    named = TransactionSends.participants
    TransactionSends.participants = lambda sends: set(sorted(named(sends))[1:])


def unknown_is_reported_as_aborted() -> None:
    commit = Coordinator.commit

    async def planted(*arguments: Any) -> None:
        with suppress(TransactionUnknown):
            return await commit(*arguments)
        raise TransactionAborted("planted")

    Coordinator.commit = planted


def holds_never_conflict() -> None:
    queue_subscription.queue_conflict = stream_subscription.stream_conflict = lambda *_: ""


def abort_acknowledges() -> None:
    end_holds = CursorTable._end_holds
    CursorTable._end_holds = lambda table, tag, _: end_holds(table, tag, True)


def commit_does_not_acknowledge() -> None:
    end_holds = CursorTable._end_holds
    CursorTable._end_holds = lambda table, tag, _: end_holds(table, tag, False)


def stream_continues_after_an_abort() -> None:
    StreamClaim.failed = lambda *_, **__: None


PLANTS: dict[str, Callable[[], None]] = {
    "reads pass the stable offset": reads_pass_the_stable_offset,
    "snapshot omits aborted messages": snapshot_omits(PieceKind.ABORTED),
    "snapshot omits parts": snapshot_omits(PieceKind.PART),
    "replay ignores tags": replay_ignores_tags,
    "replay revives a settled part": replay_revives_a_settled_part,
    "forgotten counts as committed": forgotten_counts_as_committed,
    "participant never asks": participant_never_asks,
    "open transaction never times out": open_transaction_never_times_out,
    "unavailable shard counts as settled": unavailable_shard_counts_as_settled,
    "new coordinator does not settle": new_coordinator_does_not_settle,
    "commit before the messages are durable": commit_before_the_messages_are_durable,
    "commit omits a shard": commit_omits_a_shard,
    "unknown is reported as aborted": unknown_is_reported_as_aborted,
    "holds never conflict": holds_never_conflict,
    "abort acknowledges": abort_acknowledges,
    "commit does not acknowledge": commit_does_not_acknowledge,
    "stream continues after an abort": stream_continues_after_an_abort,
}
