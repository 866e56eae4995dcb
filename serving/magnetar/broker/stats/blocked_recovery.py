"""Finds the missing bookies that keep a shard from being recovered and served.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection

from magnetar.ledger.quorum import is_recoverable
from magnetar.metadata.model.records import VACANT, BookieRegistration, LedgerRecord, LedgerState


def awaited_bookies(ledger: LedgerRecord, registered: Collection[BookieRegistration]) -> set[str]:
    """Returns the bookies without a session that the ledger's recovery waits for, if it is blocked by them."""
    if ledger.state is not LedgerState.IN_RECOVERY or is_recoverable(ledger, registered):
        return set()
    return {*ledger.fragments[-1].bookies} - {VACANT} - {bookie.bookie_id for bookie in registered}


def waiting_for(bookies: Collection[str]) -> str:
    """Returns the reason why a shard whose recovery waits for these bookies cannot be served."""
    return f"its recovery is waiting for {'bookie' if len(bookies) == 1 else 'bookies'} {', '.join(sorted(bookies))}"
