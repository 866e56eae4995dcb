"""Decides whether ledgers are spread so that the loss of one host loses no confirmed message. Pure."""

from collections.abc import Iterable, Mapping

from magnetar.metadata.model.records import LedgerRecord


def is_on_one_host(ledger: LedgerRecord, nodes: Mapping[str, str]) -> bool:
    """Returns whether one host holds an ack quorum of some of the ledger's entries."""
    places = ([nodes[name] for name in members if name in nodes] for members in ledger.write_sets())
    return any(hosts.count(host) >= ledger.ack_quorum for hosts in places for host in hosts)


def misplaced(
    before: Iterable[LedgerRecord], after: Iterable[LedgerRecord], began_us: int, nodes: Mapping[str, str]
) -> list[LedgerRecord]:
    """Returns the ledgers that got an ack quorum on one host between two listings, of which the first one began then.

    Those that already had one are left out, because another fault may have left only two hosts for a moment.
    """
    spread = {one.ledger_id for one in before if not is_on_one_host(one, nodes)}
    judged = (one for one in after if one.ledger_id in spread or one.created_us >= began_us)
    return [one for one in judged if is_on_one_host(one, nodes)]
