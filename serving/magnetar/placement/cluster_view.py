"""A broker's watch-based view of the cluster: live brokers, drained brokers and shard owners. It may be stale."""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from magnetar.metadata.model.codec import decode_broker
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Owner
from magnetar.metadata.store import Change, KeyValue, MetadataStore
from magnetar.metadata.watch_prefix import Follower
from magnetar.node.authorization import PortKind
from magnetar.runtime.supervisor import Supervisor


class Reachable(Protocol):
    """The addresses of a broker.

    `address` is the address of the broker's first port, and is the one stored in its records. An empty address means
    that the broker has no such port.
    """

    @property
    def address(self) -> str: ...

    @property
    def tls_address(self) -> str: ...

    @property
    def internal_address(self) -> str: ...

    @property
    def certificate_address(self) -> str: ...


def address_at(broker: Reachable, port: PortKind) -> str:
    """Returns the address to give to callers that connected through this kind of port, or "" if there is none."""
    if port is PortKind.CLIENTS:
        return broker.tls_address
    if port is PortKind.CERTIFICATES:
        return broker.certificate_address
    if port is PortKind.SERVERS:
        # A broker that has no TLS port for servers is reached through its plaintext port.
        return broker.internal_address or broker.address
    return "" if broker.address == broker.internal_address else broker.address


def is_at(broker: Reachable, address: str) -> bool:
    """Returns whether one of the broker's ports has this address."""
    own = broker.address, broker.tls_address, broker.internal_address, broker.certificate_address
    return address != "" and address in own


@dataclass(frozen=True, slots=True)
class LiveBroker:
    """A broker that has a live session.

    Attributes:
        leaving: Whether the broker accepts no shards, because it is stopping or unfit.
        kafka_address: The address for Kafka clients, which identify the broker by `kafka_node`. Empty if there is none.
        heartbeats: Whether the broker takes part in failure detection.
        unfit: Why the broker is unfit to own shards, or "".
        end_reason: Why the session is being ended before its lease expires, or "".
    """

    owner: Owner
    address: str
    version: str
    leaving: bool = False
    tls_address: str = ""
    kafka_address: str = ""
    kafka_node: int = 0
    internal_address: str = ""
    heartbeats: bool = False
    unfit: str = ""
    end_reason: str = ""
    pulsar_address: str = ""
    kafka_listeners: tuple[tuple[str, str], ...] = ()
    certificate_address: str = ""

    @property
    def is_stopping(self) -> bool:
        return self.leaving and not self.unfit


class ClusterView:
    """Tracks brokers, drains and shard owners through metadata watches.

    Callbacks registered with `on_owner_change` receive the shards whose owner may have changed, or whose owner's
    session has ended or begun.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._brokers: dict[str, LiveBroker] = {}
        self._owners: dict[int, Owner] = {}
        self._shards: dict[Owner, dict[int, None]] = {}
        """The inverse of `_owners`."""
        self._drained: set[str] = set()
        self._callbacks: list[Callable[[Iterable[int]], None]] = []
        self._broker_callbacks: list[Callable[[], None]] = []
        self._end_callbacks: list[Callable[[LiveBroker], None]] = []
        self._followers = (
            Follower(store, keyspace.brokers_prefix(), self._brokers_listed, self._brokers_changed),
            Follower(store, keyspace.broker_drains_prefix(), self._drains_listed, self._drains_changed),
            Follower(store, keyspace.owned_prefix(), self._owned_listed, self._owned_changed, parse=self._owned),
        )

    async def start(self, tasks: Supervisor | None = None) -> None:
        for follower in self._followers:
            await follower.start(tasks)

    async def close(self) -> None:
        for follower in self._followers:
            await follower.close()

    def on_owner_change(self, callback: Callable[[Iterable[int]], None]) -> None:
        self._callbacks.append(callback)

    def on_broker_change(self, callback: Callable[[], None]) -> None:
        """Registers a callback for when a broker starts, exits, changes its registration, or is drained or
        undrained."""
        self._broker_callbacks.append(callback)

    def on_session_end(self, callback: Callable[[LiveBroker], None]) -> None:
        """Registers a callback that receives the last known registration of each session that has ended."""
        self._end_callbacks.append(callback)

    def brokers(self) -> list[LiveBroker]:
        return list(self._brokers.values())

    def drained(self, broker_id: str) -> bool:
        """Returns whether an operator has requested that this broker own no shards."""
        return broker_id in self._drained

    def owned(self) -> Iterable[tuple[int, Owner]]:
        """Returns every shard with the owner in its record, whether or not that owner is alive."""
        return list(self._owners.items())

    def owned_by(self, owner: Owner | None) -> Collection[int]:
        """Returns the shards whose records name this session. Do not keep the result across an `await`."""
        return () if owner is None else self._shards.get(owner, ())

    def orphaned(self) -> list[tuple[int, Owner]]:
        """Returns the shards whose owner's session has expired, each with that owner."""
        gone = [owner for owner in self._shards if self.living(owner) is None]
        return [(shard_id, owner) for owner in gone for shard_id in self._shards[owner]]

    def recorded_owner(self, shard_id: int) -> Owner | None:
        """Returns the owner in the shard's record, whether or not that owner is alive."""
        return self._owners.get(shard_id)

    def owner(self, shard_id: int) -> LiveBroker | None:
        """Returns the shard's owner, or None if it has no live owner."""
        owner = self._owners.get(shard_id)
        return None if owner is None else self.living(owner)

    def living(self, owner: Owner) -> LiveBroker | None:
        """Returns the broker that has this session, or None if the session has expired."""
        broker = self._brokers.get(owner.broker_id)
        return broker if broker is not None and broker.owner == owner else None

    def address(self, shard_id: int) -> str:
        """Returns the address of the shard's owner, or "" if it has no live owner."""
        broker = self.owner(shard_id)
        return "" if broker is None else broker.address

    def at(self, address: str) -> LiveBroker | None:
        """Returns the broker that has this address on any of its ports."""
        return next((broker for broker in self._brokers.values() if is_at(broker, address)), None)

    def preferred(self, shard_id: int, me: LiveBroker) -> LiveBroker:
        """Returns the broker that should claim the shard if the shard has no live owner."""
        [found] = self.preferred_for([shard_id], me)
        return found

    def preferred_for(self, shards: Iterable[int], me: LiveBroker) -> list[LiveBroker]:
        """Batch version of `preferred`. A failed broker may have owned tens of thousands of shards."""
        brokers = self._staying()
        if not brokers or not (me.unfit or self.drained(me.owner.broker_id)):
            brokers[me.owner.broker_id] = me
        names = sorted(brokers)
        return [brokers[preferred_broker(shard_id, names) or ""] for shard_id in shards]

    def successor(self, shard_id: int, broker_id: str) -> LiveBroker | None:
        """Returns the broker that should get a shard when `broker_id` hands it off, or None if there is no other
        broker.
        """
        brokers = self._staying(without=broker_id)
        chosen = preferred_broker(shard_id, brokers)
        return None if chosen is None else brokers[chosen]

    def _staying(self, without: str = "") -> dict[str, LiveBroker]:
        """Returns the brokers that may receive shards: those that are neither stopping nor drained.

        If every broker that is not stopping is drained, returns the drained brokers.
        """
        staying = {name: broker for name, broker in self._brokers.items() if not broker.leaving and name != without}
        return {name: broker for name, broker in staying.items() if name not in self._drained} or staying

    # --- watches ---

    def _brokers_listed(self, keys: Sequence[KeyValue]) -> None:
        before = set(self._brokers.values())
        self._brokers = {self._keyspace.parse_broker(key.key): self._broker(key) for key in keys}
        self._notify_ended(sorted(before, key=lambda broker: broker.owner.session))
        self._sessions_changed(before ^ set(self._brokers.values()))

    def _brokers_changed(self, changes: Sequence[Change]) -> None:
        touched: set[LiveBroker] = set()
        replaced: dict[Owner, LiveBroker] = {}
        for change in changes:
            broker_id = self._keyspace.parse_broker(change.key)
            before = self._brokers.pop(broker_id, None)
            if before is not None:
                touched.add(before)
                replaced[before.owner] = before
            if change.current is not None:
                after = self._brokers[broker_id] = self._broker(change.current)
                touched.add(after)
        self._notify_ended(replaced.values())
        self._sessions_changed(touched)

    def _drains_listed(self, keys: Sequence[KeyValue]) -> None:
        self._drained = {self._keyspace.parse_broker_drain(key.key) for key in keys}
        self._notify_brokers()

    def _drains_changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            broker_id = self._keyspace.parse_broker_drain(change.key)
            (self._drained.discard if change.current is None else self._drained.add)(broker_id)
        self._notify_brokers()

    def _owned(self, key: KeyValue) -> tuple[int, Owner]:
        """Returns a shard and its owner, reusing the known `Owner` object if the owner is unchanged."""
        owner, shard_id = self._keyspace.parse_owned(key.key)
        known = self._owners.get(shard_id)
        return shard_id, known if known == owner else owner

    def _owned_listed(self, found: Sequence[tuple[int, Owner]]) -> None:
        before = self._owners
        # A shard is listed twice only if its owner changed between two pages of the listing. The watch then reports
        # that change too, which corrects the view.
        after = dict(found)
        changed = {shard_id for shard_id, owner in after.items() if before.get(shard_id) is not owner}
        changed |= before.keys() - after.keys()
        for shard_id in sorted(changed):
            self._set_owner(shard_id, after.get(shard_id))
        self._notify_owners(changed)

    def _owned_changed(self, changes: Sequence[Change]) -> None:
        shards = set()
        # Apply deletions first: a single transaction deletes the old owner's key and creates the new owner's key.
        for change in sorted(changes, key=lambda change: (change.revision, change.current is not None)):
            owner, shard_id = self._keyspace.parse_owned(change.key)
            shards.add(shard_id)
            if change.current is not None:
                self._set_owner(shard_id, owner)
            elif self._owners.get(shard_id) == owner:
                self._set_owner(shard_id, None)
        self._notify_owners(shards)

    def _set_owner(self, shard_id: int, owner: Owner | None) -> None:
        if (former := self._owners.pop(shard_id, None)) is not None:
            others = self._shards[former]
            del others[shard_id]
            if not others:
                del self._shards[former]
        if owner is not None:
            self._owners[shard_id] = owner
            self._shards.setdefault(owner, {})[shard_id] = None

    def _broker(self, key: KeyValue) -> LiveBroker:
        registration = decode_broker(key.value)
        owner = Owner(self._keyspace.parse_broker(key.key), key.create_revision)
        return LiveBroker(
            owner,
            registration.address,
            registration.version,
            registration.leaving,
            registration.tls_address,
            registration.kafka_address,
            registration.kafka_node,
            registration.internal_address,
            registration.heartbeats,
            registration.unfit,
            registration.end_reason,
            registration.pulsar_address,
            registration.kafka_listeners,
            registration.certificate_address,
        )

    def _sessions_changed(self, brokers: Iterable[LiveBroker]) -> None:
        owners = {broker.owner for broker in brokers}
        if owners:
            self._notify_brokers()
            self._notify_owners({shard for owner in owners for shard in self.owned_by(owner)})

    def _notify_ended(self, former: Iterable[LiveBroker]) -> None:
        for broker in former:
            if self.living(broker.owner) is None:
                for callback in self._end_callbacks:
                    callback(broker)

    def _notify_brokers(self) -> None:
        for callback in self._broker_callbacks:
            callback()

    def _notify_owners(self, shards: set[int]) -> None:
        if shards:
            for callback in self._callbacks:
                callback(shards)


def preferred_broker(shard_id: int, brokers: Iterable[str]) -> str | None:
    """Returns the broker that should serve a shard, based on the shard's id, or None if there are no brokers.

    The result is only a hint, so brokers do not have to agree on it. The id modulo the number of brokers selects from
    the sorted broker names. Shard ids are consecutive, so each broker gets equally many of the shards of a topic. When
    one of n brokers leaves, the ids of its shards are n apart. Because n and n - 1 have no common divisor, those ids
    spread evenly over the remaining n - 1 brokers.
    """
    ordered = sorted(brokers)
    return ordered[shard_id % len(ordered)] if ordered else None
