"""All bookies of one host become slow. Brokers must keep using that host, because there are only three.

A broker that avoided it would put two of three copies, which are an ack quorum, on one of the others, which
`spread.py` finds. The accounts check that no confirmed message is lost meanwhile.
"""

import re
import time
from collections.abc import Collection
from contextlib import suppress

import httpx
from soak.deployment import KEYSPACE, NODES
from soak.spread import is_on_one_host, misplaced
from soak.trial import Trial

from magnetar.metadata.model.codec import decode_ledger
from magnetar.metadata.model.keyspace import KeyKind
from magnetar.metadata.model.records import LedgerRecord

COMMIT_DELAY_S = 0.6
"""A bookie with this delay is slow, but far from failing."""
SLOW_S = 35.0
SLOW_BOOKIES = re.compile(r"^magnetar_ledger_slow_bookies (\S+)", re.MULTILINE)

PLACED = "ledgers were placed while a broker found a whole host slow"
SITUATIONS = (PLACED,)


async def slow_host(trial: Trial, host: str) -> None:
    bookies = [name for name in trial.cluster.bookies if NODES[name] == host]
    began_us, before = time.time_ns() // 1000, await _ledgers(trial)
    try:
        trial.cluster.delay_commits(bookies, COMMIT_DELAY_S)
        noticed_us = await _watch_brokers(trial, bookies)
        after = await _ledgers(trial)
    finally:
        trial.cluster.delay_commits(bookies, 0)
    if wrong := misplaced(before, after, began_us, NODES):
        example = f"ledger {wrong[0].ledger_id} with {wrong[0].write_sets()}"
        trial.report("ack quorum on one host", f"{len(wrong)} ledgers while {host} was slow, such as {example}")
    placed = sum(one.created_us >= noticed_us for one in after) if noticed_us else 0
    trial.situations[PLACED] += placed > 0
    earlier = sum(is_on_one_host(one, NODES) for one in before)
    trial.say(f"{placed} ledgers were placed beside the slow {host}; {earlier} of {len(before)} older ones lack a host")


async def _watch_brokers(trial: Trial, bookies: Collection[str]) -> int | None:
    """Waits for SLOW_S. Returns when a broker first reported that so many bookies are slow, or None."""
    noticed_us, end = None, time.monotonic() + SLOW_S
    async with trial.http() as http:
        while time.monotonic() < end and not trial.ending.is_set():
            await trial.pause(5)
            for broker in () if noticed_us else trial.cluster.brokers:
                with suppress(httpx.TransportError):
                    metrics = (await http.get(trial.cluster.metrics_url(broker))).text
                    if float(SLOW_BOOKIES.search(metrics)[1]) >= len(bookies):
                        noticed_us = noticed_us or time.time_ns() // 1000
    return noticed_us


async def _ledgers(trial: Trial) -> list[LedgerRecord]:
    items = await trial.cluster.metadata_items()
    kinds = KeyKind.LEDGER, KeyKind.SHARD_LEDGER
    return [decode_ledger(item.value) for item in items if KEYSPACE.parse(item.key)[0] in kinds]
