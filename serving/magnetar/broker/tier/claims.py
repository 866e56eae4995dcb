"""Claims the object store for this cluster, in order to notice a copy of the cluster that uses the same store.

A cluster that was started from a copied data directory or etcd snapshot has the same metadata as the original, so it
cannot tell that it is a copy. It would delete objects that the original needs. Brokers therefore regularly make a
*claim*: they create a numbered object in the store, which succeeds for only one of two such clusters. They write to the
store only if a recent claim succeeded. The steps are:

1. A broker stores the next number and a random token in the tier record, which holds the state of tiered storage in the
   metadata store. If a claim is unfinished, the broker continues that claim instead.
2. It creates the object `claims/<number>` with the token, reads it back, and lists the claims.
3. If the record has changed meanwhile, another broker of this cluster was faster, and the result is discarded.
4. If the object has a different token, or the listing shows a higher number, a copy of the cluster must have written
   it. The broker then creates `claims/conflict`, which stops both clusters. Otherwise the claim holds, and the older
   claims are deleted.

Any number of brokers can run these steps at the same time. `tests/broker/tier/test_model.py` explores the
interleavings.
"""

import random
from copy import copy

import structlog

from magnetar.managed_log.tier_access import TierAccess
from magnetar.tier.names import claim_name, claim_number, claims_prefix, conflict_name
from magnetar.v1.tier_pb2 import TIER_STATE_ACTIVE, TIER_STATE_CONFLICT, TierRecord

TOKEN_BYTES_MAX = 64

log = structlog.get_logger("magnetar.tier")


def with_next_claim(record: TierRecord, rng: random.Random, above: int = 0) -> TierRecord:
    """Returns the tier record with tiering active and with a new, unfinished claim."""
    after = copy(record)
    after.state, after.claim, after.token = TIER_STATE_ACTIVE, max(record.claim, above) + 1, rng.randbytes(16).hex()
    return after


async def claim(tier: TierAccess, rng: random.Random) -> None:
    """Makes or finishes one claim, unless tiering is paused. Raises StoreError or MetadataError."""
    record, same = await tier.confirm()
    if record.state != TIER_STATE_ACTIVE:
        return
    if record.claim == record.held_claim:
        record = with_next_claim(record, rng)
        record.location.CopyFrom(tier.location)
        if not await tier.change(record, same):
            return
        tier.own_claim = min(tier.own_claim, record.claim)
    await finish_claim(tier, record)


async def finish_claim(tier: TierAccess, record: TierRecord) -> None:
    """Does steps 2 to 4 of the module docstring for the record's claim, even if tiering is paused.

    Raises StoreError or MetadataError.
    """
    name, conflict = claim_name(record.store_id, record.claim), conflict_name(record.store_id)
    await tier.check_identity()
    is_own = await tier.create(name, record.token.encode())
    is_own = is_own or await tier.read(name, 0, TOKEN_BYTES_MAX) == record.token.encode()
    listed = {found.name: found async for found in tier.list(claims_prefix(record.store_id))}
    current, same = await tier.confirm()
    if (current.token, current.state, current.held_claim) != (record.token, record.state, record.held_claim):
        return
    after = copy(current)
    if not is_own or conflict in listed or max(map(claim_number, listed), default=0) > record.claim:
        # Create the conflict object before pausing this cluster. Otherwise a crash in between could leave the other
        # cluster running.
        await tier.create(conflict, b"")
        after.state = TIER_STATE_CONFLICT
        await tier.change(after, same)
        log.error("a copy of this cluster uses the same object store: see `magnetar tier status`")
    elif name in listed:
        after.state, after.held_claim, after.held_us = TIER_STATE_ACTIVE, record.claim, listed[name].created_us
        if await tier.change(after, same):
            for older in listed:
                if 0 < claim_number(older) < record.claim:
                    await tier.delete(older)
