"""The limits of the tables that the workload would take years to fill.

A limit that is a constant is lowered, so that the run reaches it and tests the code that enforces it.
"""

from magnetar.bookie import bookie, group_commit
from magnetar.bookie.deleted.kept_ledgers import RECORDS_MAX
from magnetar.broker.topics import unused_names
from magnetar.client._transport import bootstrap
from magnetar.kafka.groups import coordinator as groups
from magnetar.kafka.network import node_ids
from magnetar.ledger.pacing.write_latency import BLOCK_SLOTS_MIN
from magnetar.managed_log.segments import cache
from magnetar.native import consume
from magnetar.placement import peers
from magnetar.shard.state_table import StateLog
from magnetar.transactions import coordinator as transactions
from magnetar.wire import slots

FIXED = {
    # A bookie reuses the name of a record of kept ledgers after RECORDS_MAX hours. There are three bookies.
    "bookie0 KeptLedgers._stored": RECORDS_MAX,
    "disks meta": 3 * (RECORDS_MAX + 8),
    # Only a few writes fall into each block's time, so the block ends when it has enough of them.
    "broker0 WriteLatency._block": 3 * BLOCK_SLOTS_MIN,
}


def shorten() -> None:
    bootstrap.KNOWN_BROKERS_MAX = peers.PEERS_MAX = slots.CACHED_KEYS_MAX = cache._TRIM_HEAD_AT = 2
    node_ids.NODES_KEPT = unused_names.NAMES_KEPT = 2
    consume.HANDLES_MAX = 5
    group_commit.LEDGERS_REMEMBERED_MAX = 30
    StateLog.__init__.__kwdefaults__["rewrite_bytes_min"] = 1
    groups.KAFKA_GROUP_SHARDS = transactions.SHARDS = 1
    bookie.memory_notices = lambda _settings: []  # It reads the real machine's files.


def allows(series: str, value: int) -> bool:
    return value <= FIXED.get(series, 0)
