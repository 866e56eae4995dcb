"""The parts of a broker that undo uses."""

from collections.abc import Callable
from dataclasses import dataclass, field

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.broker.tier.hidden_topic import RestoreParts
from magnetar.broker.undo.history import History
from magnetar.broker.undo.space import Room
from magnetar.broker_api.groups import GroupHooks
from magnetar.ledger.client import LedgerClient
from magnetar.managed_log.settings import LogSettings


@dataclass(frozen=True, slots=True)
class UndoParts:
    """`groups` has the Kafka groups that this broker coordinates."""

    common: RestoreParts
    ledgers: LedgerClient
    settings: LogSettings
    owners: ShardOwners
    groups: GroupHooks
    default_retention_us: Callable[[], int]
    room: Room = field(default_factory=Room)

    async def history(self, at_us: int | None) -> History:
        return await History.open(self.common.metadata, self.common.keyspace, self.ledgers.bookies, at_us)
