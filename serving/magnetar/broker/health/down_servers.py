"""Finds the servers that are down, and describes those whose work the other servers have taken over."""

from collections.abc import Collection, Container, Sequence
from datetime import UTC, datetime

from magnetar.broker.health.checks import Finding, Findings
from magnetar.metadata import listing
from magnetar.metadata.cluster.last_seen import LastSeen, LastSeenRecords, is_remembered
from magnetar.metadata.model.codec import decode_loss
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore
from magnetar.v1 import admin_pb2 as pb

NAMED_MAX = 20


def down_broker(record: LastSeen) -> pb.DownServer:
    return pb.DownServer(role="broker", id=record.broker_id, address=record.address, since_us=record.seen_us)


async def down_servers(
    store: MetadataStore, keyspace: Keyspace, findings: Findings, now_us: int
) -> tuple[list[pb.DownServer], list[Finding]]:
    """Returns the servers that are down, and notices about those that cause no problem."""
    brokers = [down_broker(one) for one in await LastSeenRecords(store, keyspace).crashed(now_us)]
    bookies, replaced = list[pb.DownServer](), list[pb.DownServer]()
    async for item in listing.items(store, keyspace.losses_prefix()):
        loss = decode_loss(item.value)
        name = loss.bookie_id
        if name in findings.bookies:
            continue
        down = pb.DownServer(role="bookie", id=name, address=loss.address, since_us=loss.since_us)
        if name in findings.lost_bookies:
            bookies.append(down)
        elif is_remembered(loss.since_us, now_us) and await _was_replaced(store, keyspace, name):
            replaced.append(down)
    owners = {owner.broker_id for owner in findings.orphans}
    unplanned = [one for one in replaced if one.id not in findings.maintained]
    return [*brokers, *bookies, *replaced], [*_of_brokers(brokers, owners), *_of_bookies(unplanned)]


async def _was_replaced(store: MetadataStore, keyspace: Keyspace, bookie: str) -> bool:
    """Returns whether the bookie stores nothing, although no operator has drained it."""
    stored = await store.range(keyspace.index_prefix(bookie), limit=1)
    return not stored.items and await store.get(keyspace.bookie_drain(bookie)) is None


def _of_brokers(down: Collection[pb.DownServer], owners: Container[str]) -> list[Finding]:
    if not (idle := [one for one in down if one.id not in owners]):
        return []
    forget = f"`magnetar brokers forget {' '.join(one.id for one in idle[:NAMED_MAX])}`"
    if len(idle) == 1:
        return [_notice(idle, f"and other brokers serve its shards: start it again, or run {forget}")]
    return [_notice(idle, f"and other brokers serve their shards: start them again, or run {forget}")]


def _of_bookies(down: Sequence[pb.DownServer]) -> list[Finding]:
    if not down:
        return []
    remove = f"`magnetar bookies decommission {down[0].id}`"
    if len(down) == 1:
        return [_notice(down, f"and other bookies have its data: start it again, or run {remove}")]
    return [_notice(down, f"and other bookies have their data: start them again, or remove each as in {remove}")]


def _notice(down: Sequence[pb.DownServer], rest: str) -> Finding:
    role, more = down[0].role, len(down) - NAMED_MAX
    names = ", ".join(one.id for one in down[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
    since = f"{datetime.fromtimestamp(max(one.since_us for one in down) / 1e6, UTC):%Y-%m-%d %H:%M} UTC"
    if len(down) == 1:
        return Finding(f"{role} {names} has been down since {since}, {rest}", role, names)
    return Finding(f"{role}s {names} have been down since {since}, {rest}", role)
