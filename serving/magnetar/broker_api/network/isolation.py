"""Sends Kafka and Pulsar clients away from a broker that has lost the metadata store while others still reach it.

Those brokers take over its shards, which this broker cannot see, so it would keep naming itself as the leader. These
protocols cannot mark metadata as stale, and a client asks another broker only if its connection fails. If no broker
reaches the store, no shard can move, and the broker keeps serving.
"""

import asyncio

from magnetar.broker_api.api import BrokerApi
from magnetar.node.rpc import unavailable

CHECK_S = 1.0
CALL_S = 2.0
PEERS_ASKED_MAX = 3
CONFIRMATIONS = 3
"""When the store fails or returns, brokers notice it at slightly different times. One check is therefore not enough."""


class Isolation:
    """Asks other brokers whether they have a session, for as long as this broker has none."""

    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker
        self._confirmations = 0
        self._first = 0

    @property
    def is_outage(self) -> bool:
        """Whether this broker has lost the metadata store, and knows of no broker that still reaches it."""
        return self._confirmations < CONFIRMATIONS and self._broker.lookup.is_cut_off()

    def check_current(self) -> None:
        """Implements `Authorizer.check_current` for their connections. Raises RpcError(UNAVAILABLE)."""
        self._broker.authorizer.check_current()
        if self._confirmations >= CONFIRMATIONS and self._broker.lookup.is_cut_off():
            raise unavailable("this broker has no session in the metadata store, but others do: use another broker")

    async def ask_peers(self) -> None:
        broker = self._broker
        if not broker.lookup.is_cut_off():
            self._confirmations = 0
            return
        others = [one.address for one in broker.lookup.brokers() if one.owner.broker_id != broker.settings.id]
        asked = (others[self._first :] + others[: self._first])[:PEERS_ASKED_MAX]
        if any(await asyncio.gather(*(broker.lookup.has_session(address, CALL_S) for address in asked))):
            self._confirmations += 1
        else:
            self._confirmations, self._first = 0, (self._first + PEERS_ASKED_MAX) % max(1, len(others))
