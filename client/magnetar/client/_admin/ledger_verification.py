"""Compares the replicas of a ledger. Used by both the ledger API and the rebalance API."""

from dataclasses import dataclass

from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import InvalidArgument
from magnetar.v1 import rebalance_pb2


@dataclass(frozen=True, slots=True)
class LedgerVerification:
    """The result of comparing the replicas of a ledger.

    Attributes:
        copies: The number of entry replicas whose checksums match.
        bytes: The approximate size of all replicas.
        problems: Descriptions of missing, damaged or differing data.
    """

    ledger: int
    entries: int
    copies: int
    bytes: int
    bookies: tuple[str, ...]
    problems: tuple[str, ...]


class LedgerVerifier(AdminCalls):
    """Base class that provides ledger verification to the ledger API and the rebalance API."""

    async def _verify_ledger(self, ledger: int) -> LedgerVerification:
        if not 0 < ledger < 1 << 64:
            raise InvalidArgument(f"a ledger id must be a positive number below 2^64 (ledger=`{ledger}`)")
        found = LedgerVerification(ledger, 0, 0, 0, (), ())
        next_entry = 0
        while True:
            request = rebalance_pb2.VerifyLedgerRequest(ledger_id=ledger, first_entry=next_entry)
            part = await self._ask("VerifyLedger", request, rebalance_pb2.VerifyLedgerResponse)
            found = LedgerVerification(
                ledger,
                found.entries + part.entries,
                found.copies + part.copies,
                found.bytes + part.bytes,
                tuple(sorted({*found.bookies, *part.bookies})),
                (*found.problems, *part.problems),
            )
            next_entry = part.next_entry
            if not next_entry:
                return found
