"""Applies the peer's reports to a shard. `ack_report.py` explains reports and shadows.

The standby acknowledges exactly the reported messages, both in the subscription and in its shadow.

The primary acknowledges nothing because of a report. After a failover, its consumers repeat the messages that the
former primary had not reported. If a late report removed the newer of these messages, a key would end with an older
one. The primary confirms such a report once its own consumers have acknowledged the messages. Schedule topics are
the exception (`cancellations.py`).
"""

from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.runtime.shielding import shield
from magnetar.shard.geo.ack_report import Report, ranges_of, unacknowledged
from magnetar.shard.geo.origin_reads import OriginReads
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard


async def apply_report(
    shard: SubscribedShard, reads: OriginReads, cursor: Cursor, shadow: Cursor, report: Report
) -> bool:
    """Durably acknowledges the reported messages. Returns False if a cursor was replaced in the meantime.

    Raises RpcError, ReadFailed or LogReleased. The messages that were found until then remain acknowledged.
    """
    has_written = False
    # A crash may have left a message acknowledged in only one of the two cursors.
    async for named, gaps in reads.find(report, lambda at: min(cursor.next_unacked(at), shadow.next_unacked(at))):
        if not _are_current(shard, cursor, shadow):
            return False
        if shard.log.removable is not None:
            # A removed message may have been cancelled while there was no link, so this shard still has to report it.
            gaps = unacknowledged(cursor, gaps)
        # No consumer passes over the offsets without a message here, and no report names them.
        offsets = named | gaps | shard.log.transactions.aborted
        for one in (cursor, shadow):
            if missing := unacknowledged(one, offsets):
                shard.acknowledge(one.name, ranges_of(missing))
                has_written = True
    if not _are_current(shard, cursor, shadow):
        return False
    await shield(shard.log.ack(cursor.name))
    if not has_written:
        await shard.check_end()  # A newer owner may have reported messages that this broker does not know.
    return True


async def has_acknowledged(shard: SubscribedShard, reads: OriginReads, cursor: Cursor, report: Report) -> bool:
    """Returns whether the reported messages are durably acknowledged. Raises the same errors as `apply_report`."""
    async for named, _ in reads.find(report, cursor.next_unacked):
        if unacknowledged(cursor, named):
            return False
    if not _are_current(shard, cursor):
        return False
    await shield(shard.log.ack(cursor.name))
    await shard.check_end()
    return True


def _are_current(shard: SubscribedShard, *cursors: Cursor) -> bool:
    return all(shard.log.cursors.get(cursor.name) is cursor for cursor in cursors)
