"""Entries of a ledger whose record comes from a backup, while the bookie that has them goes away."""

import asyncio
from typing import Any

import pytest

from magnetar.ledger.errors import RecoveryUndecided
from magnetar.ledger.moved_entries import bring_moved_entries
from magnetar.ledger.transport.bookie_directory import Unreachable
from magnetar.ledger.transport.bookie_rpc import EntryOutcome, LacQuery, LacResult, ReadGroup, ReadResult
from magnetar.metadata.model.records import Fragment, LedgerPurpose, LedgerRecord, LedgerState

RECORD = LedgerRecord(
    ledger_id=1, shard_id=1, purpose=LedgerPurpose.DATA, state=LedgerState.IN_RECOVERY, epoch=2, token=b"t",
    write_quorum=3, ack_quorum=2, fragments=(Fragment(0, ("a", "b", "c")),), possible_bookies=("a", "b", "c", "d"),
)  # fmt: skip


class Leaving(Unreachable):
    """Says that it has a million entries, and is not there when it is asked for them."""

    reads = 0

    def read_lac(self, query: LacQuery) -> asyncio.Future[LacResult]:
        response: asyncio.Future[LacResult] = asyncio.get_running_loop().create_future()
        response.set_result(LacResult(EntryOutcome.HAVE, 999_998, 999_999))
        return response

    def read(self, group: ReadGroup) -> asyncio.Future[ReadResult]:
        self.reads += 1
        assert self.reads < 10, "it is asked for each entry"
        return super().read(group)


class Present(Unreachable):
    def read_lac(self, query: LacQuery) -> asyncio.Future[LacResult]:
        response: asyncio.Future[LacResult] = asyncio.get_running_loop().create_future()
        response.set_result(LacResult(EntryOutcome.PROVABLY_NOT))
        return response


class Directory:
    def __init__(self, *bookies: Unreachable) -> None:
        self._bookies = {bookie._bookie_id: bookie for bookie in bookies}

    def registered(self) -> list[Any]:
        return []

    def rpc(self, name: str) -> Unreachable:
        return self._bookies[name]


async def test_a_bookie_that_leaves_while_it_is_read_counts_as_one_that_does_not_know() -> None:
    present = [Present(name) for name in "ab"]
    await bring_moved_entries(RECORD, Directory(*present, Present("c"), Leaving("d")))
    with pytest.raises(RecoveryUndecided, match="too many bookies cannot tell whether they have later entries"):
        await bring_moved_entries(RECORD, Directory(*present, Unreachable("c"), Leaving("d")))
