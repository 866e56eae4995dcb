"""Validates the lease requests of the Consume stream."""

from magnetar.managed_log.cursors.lease_table import LEASE_ID_END
from magnetar.managed_log.cursors.redeliveries import DELAY_MAX_US
from magnetar.node.rpc import invalid_argument
from magnetar.shard.dispatch.leases import REQUEST_MESSAGES_MAX, LeaseAction, LeaseRequest
from magnetar.v1 import broker_pb2

_ACTIONS = {action.value: action for action in LeaseAction}


def lease_request(given: broker_pb2.LeaseRequest) -> LeaseRequest:
    """Converts a request from its wire form. Raises RpcError(INVALID_ARGUMENT)."""
    offsets, ids = list(given.offsets), list(given.lease_ids)
    if given.action not in _ACTIONS:
        raise invalid_argument(f"unknown lease action: upgrade the broker (action=`{given.action}`)")
    if not 0 < len(offsets) == len(ids) <= REQUEST_MESSAGES_MAX or max(*offsets, *ids) >= LEASE_ID_END:
        raise invalid_argument(
            f"a lease request needs 1 to {REQUEST_MESSAGES_MAX} offsets and as many lease ids, all below 2^63"
        )
    if 1000 * given.duration_ms > DELAY_MAX_US:
        raise invalid_argument(f"a lease can last at most 24 hours (duration_ms=`{given.duration_ms}`)")
    keyless = [(one.start, one.end) for one in given.keyless if one.start < one.end]
    leases = list(zip(offsets, ids, strict=True))
    return LeaseRequest(_ACTIONS[given.action], leases, 1000 * given.duration_ms, given.excused, keyless)
