"""Divides the metadata among the checks. Pure.

The closed ledgers of the many topics are checked by their age (`ledger_ages.py`). Those of the filled topics are kept,
and are left out so that they cannot hide the growth of the others. Everything else must level off (`levelling.py`).
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from magnetar.bookie.space import GARBAGE_SHARE_URGENT
from magnetar.metadata.model.codec import decode_bookie, decode_ledger, decode_shard, encode_shard
from magnetar.metadata.model.keyspace import KeyKind, Keyspace
from magnetar.metadata.model.records import LedgerPurpose
from magnetar.metadata.store import KeyValue

AGED = re.compile(r"public/default/many\d+")
FILLED = re.compile(r"public/default/filled\d+")


class Records(NamedTuple):
    """What one listing of the metadata shows.

    Attributes:
        series: The counts and sizes by kind of key.
        aged: The ids of the closed ledgers of the many topics.
        first_time_us: The time of the oldest message in their closed segments, or 0 if there is none.
        filled_bytes: For each bookie, the bytes of the filled topics and of the garbage that it may keep beside them.
        kept_bytes: For each bookie, the bytes of the deleted ledgers that it keeps for undo.
    """

    series: Counter[str]
    aged: list[int]
    first_time_us: int
    filled_bytes: Counter[str]
    kept_bytes: Counter[str]


def divide(keyspace: Keyspace, items: Sequence[KeyValue]) -> Records:
    parsed = [(*keyspace.parse(item.key), item.value) for item in items]
    shards = [decode_shard(value) for kind, _, value in parsed if kind is KeyKind.SHARD]
    apart = {one.shard_id: one for one in shards if AGED.fullmatch(one.topic) or FILLED.fullmatch(one.topic)}
    closed = [decode_ledger(value) for kind, _, value in parsed if kind is KeyKind.LEDGER]
    ledgers = {one.ledger_id: one for one in closed if one.shard_id in apart and one.purpose is LedgerPurpose.DATA}
    series = Counter({f"{resource} {kind.name}": 0 for resource in ("keys", "records") for kind in KeyKind})
    for kind, parts, value in parsed:
        if kind in (KeyKind.LEDGER, KeyKind.INDEX) and parts[-1] in ledgers:
            continue
        series[f"keys {kind.name}"] += 1
        series[f"records {kind.name}"] += len(value)
        if kind is KeyKind.SHARD and parts[0] in apart:
            record = apart[parts[0]]
            others = tuple(segment for segment in record.segments if segment.ledger_id not in ledgers)
            series["records SHARD"] -= len(value) - len(encode_shard(replace(record, segments=others)))
    aged = {i for i, one in ledgers.items() if AGED.fullmatch(apart[one.shard_id].topic)}
    times_us = [one.first_time_us for shard in apart.values() for one in shard.segments if one.ledger_id in aged]
    filled = sum((Counter(one.bytes_held()) for i, one in ledgers.items() if i not in aged), Counter())
    kept: Counter[str] = Counter()
    for bookie in (decode_bookie(value) for kind, _, value in parsed if kind is KeyKind.BOOKIE):
        allowed = int(GARBAGE_SHARE_URGENT * filled[bookie.bookie_id])
        filled[bookie.bookie_id] += min(bookie.disk_garbage_bytes or 0, allowed)
        kept[bookie.bookie_id] = bookie.disk_kept_bytes
    return Records(series, sorted(aged), min(filter(None, times_us), default=0), filled, kept)
