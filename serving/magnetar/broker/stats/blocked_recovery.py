"""Finds the missing bookies that keep a shard from being recovered and served.

Pure: this module does no I/O.
"""

from collections.abc import Collection

from magnetar.ledger.quorum import is_recoverable
from magnetar.metadata.model.records import VACANT, BookieRegistration, LedgerPurpose, LedgerRecord, LedgerState


def awaited_bookies(ledger: LedgerRecord, registered: Collection[BookieRegistration]) -> set[str]:
    """Returns the bookies without a session that the ledger's recovery waits for, if it is blocked by them."""
    if ledger.state is not LedgerState.IN_RECOVERY:
        return set()
    running = {bookie.bookie_id for bookie in registered}
    if not is_recoverable(ledger, registered):
        return {*ledger.fragments[-1].bookies} - {VACANT} - running
    if not ledger.possible_bookies or ledger.purpose is LedgerPurpose.CURSOR or ledger.bookies() <= running:
        return set()
    # After a restore, any bookie may have the last entries (see `ledger/moved_entries.py`).
    down = ledger.bookies().union(ledger.possible_bookies) - running
    incomplete = sum(ledger.ledger_id < bookie.ledger_floor for bookie in registered)
    return set(down) if len(down) + incomplete >= ledger.ack_quorum else set()


def waiting_for(bookies: Collection[str]) -> str:
    """Returns the reason why a shard whose recovery waits for these bookies cannot be served."""
    return f"its recovery is waiting for {'bookie' if len(bookies) == 1 else 'bookies'} {', '.join(sorted(bookies))}"
