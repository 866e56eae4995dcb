"""Planted bugs with which automatic work makes a cluster less available. See `planted.py`."""

from collections.abc import Callable
from typing import Any

from magnetar.ledger.placement.domains import Hosts
from magnetar.ledger.transport import probe
from magnetar.repair import audit, replicator
from magnetar.repair.audit import AuditSnapshot
from magnetar.repair.reachability import Reachability


def trusts_a_session() -> None:
    Reachability.unconfirmed = lambda self: ()  # type: ignore[method-assign]


def confirms_without_a_response() -> None:
    async def planted(*arguments: Any) -> str:
        return ""

    probe.why_silent = planted  # type: ignore[assignment]


def repairs_at_any_price() -> None:
    audit.may_wait = replicator.may_wait = lambda task, *others: bool(task.operation)  # type: ignore[attr-defined]


def ignores_hosts() -> None:
    Hosts.matter = property(lambda self: False, lambda self, value: None)  # type: ignore[assignment]


def ignores_maintenance() -> None:
    AuditSnapshot.excused = property(lambda self: {})  # type: ignore[assignment, method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "bookie with a session counts as reachable": trusts_a_session,
    "broker confirms a probe without a response": confirms_without_a_response,
    "repair fills disks while two copies exist": repairs_at_any_price,
    "rebalance ignores hosts": ignores_hosts,
    "repair ignores maintenance": ignores_maintenance,
}
