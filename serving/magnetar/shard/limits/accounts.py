"""Tracks what each namespace and each principal uses on this broker. Native and Kafka clients share these accounts.

A principal is the identity behind a client's token. A protocol handler calls `Accounts.connect` before it lets a client
publish or consume. That call enforces the connection limits and returns a `Throttle` with the rate limits that apply to
the client:

- A published batch is stored at once, and its producer then waits (`held_responses.py`). A rate limit never rejects or
  queues a batch, so it cannot lose or reorder messages. Only a large batch waits before it is sent (`prepayment.py`).
- A delivery waits until the token buckets have earned enough tokens for it (`pacer.py`).
"""

import asyncio
from collections import Counter
from collections.abc import Iterator

from magnetar.catalog.limit_records import LimitRecords, effective_limits, scopes_of
from magnetar.metadata.model.limits import LimitPolicy, Scope
from magnetar.node.authorization import Caller
from magnetar.node.rpc import RpcError
from magnetar.shard.limits.rates import ROUNDING_S, Bucket, Meter
from magnetar.shard.metrics import LimitMetrics
from magnetar.v1 import common_pb2

RETRY_AFTER_MS = 250
IDLE_S = 600.0
"""How long an account with limits outlives its last connection, so that Prometheus can collect its metrics."""
DEBT_S_MAX = 60.0
"""The most seconds' worth of tokens that a client may owe if its waits are shortened to keep it from timing out."""


class Account:
    """The limits and the usage of one namespace or principal.

    Attributes:
        connections: The number of `Throttle` objects that each connection has, keyed by the client's address.
    """

    def __init__(self, scope: Scope, now_s: float) -> None:
        self.scope = scope
        self.limits: LimitPolicy = {}
        self.meters = {"publish": Meter(now_s), "delivery": Meter(now_s)}
        self.connections = Counter[str]()
        self.used_s = now_s

    @property
    def is_limited(self) -> bool:
        return any(value for name, value in self.limits.items() if name not in ("topics", "max_message_bytes"))

    def buckets(self) -> Iterator[tuple[str, Bucket]]:
        """Yields each bucket with the name of its limit."""
        for direction, meter in self.meters.items():
            yield f"{direction}_messages", meter.messages
            yield f"{direction}_bytes", meter.bytes

    def advance(self, now_s: float) -> None:
        for meter in self.meters.values():
            meter.advance(now_s)


class Throttle:
    """The rate limits of one producer, consumer or Kafka connection. They are updated when a policy changes.

    Attributes:
        publish: The meters to charge for published batches. Empty if no publish rate is limited.
        delivery: The meters to charge for deliveries. Empty if no delivery rate is limited.
    """

    __slots__ = ("accounts", "delivery", "peer", "publish")

    def __init__(self, peer: str = "", accounts: tuple[Account, ...] = ()) -> None:
        self.peer = peer
        self.accounts = accounts
        self.refresh()

    def refresh(self) -> None:
        self.publish = self._limited("publish")
        self.delivery = self._limited("delivery")

    def _limited(self, direction: str) -> tuple[Meter, ...]:
        return tuple(meter for account in self.accounts if (meter := account.meters[direction]).is_limited)


UNLIMITED = Throttle()


class Accounts:
    """All accounts of a broker.

    Attributes:
        limited: The accounts that have a rate limit or a connection limit.
        any_limited: Set while there is such an account.
    """

    def __init__(self, records: LimitRecords, metrics: LimitMetrics) -> None:
        self.limited: dict[Scope, Account] = {}
        self.any_limited = asyncio.Event()
        self._records = records
        self._metrics = metrics
        self._accounts: dict[Scope, Account] = {}
        self._throttles: dict[Throttle, None] = {}
        self._now_s = asyncio.get_running_loop().time
        records.on_change = self._policies_changed

    def connect(self, caller: Caller, topic: str, *, may_retry: bool = True) -> Throttle:
        """Counts the caller's connection until `disconnect` is called, and returns its throttle for the topic.

        A connection counts once, however many throttles it has.

        Raises:
            RpcError: A connection limit is reached. Without `may_retry`, the reason is REFUSED.
        """
        scopes = scopes_of(caller, topic)
        for scope in scopes:
            account = self.limited.get(scope)
            if account is None or caller.peer in account.connections:
                continue
            if 0 < (limit := account.limits.get("connections", 0)) <= len(account.connections):
                self._metrics.refused_connections.labels(*scope).inc()
                raise RpcError(
                    common_pb2.ERROR_REASON_CONNECTION_LIMIT if may_retry else common_pb2.ERROR_REASON_REFUSED,
                    f"the {scope.kind} has reached its connection limit: close another client, or ask an operator to "
                    f"raise the limit ({scope.kind}=`{scope.name}` limit=`{limit}`)",
                    retry_after_ms=RETRY_AFTER_MS,
                )
        throttle = Throttle(caller.peer, tuple(map(self._account, scopes)))
        self._throttles[throttle] = None
        for account in throttle.accounts:
            account.connections[caller.peer] += 1
        return throttle

    def disconnect(self, throttle: Throttle) -> None:
        """Stops counting the throttle's connection. A second call does nothing."""
        if throttle not in self._throttles:
            return
        del self._throttles[throttle]
        for account in throttle.accounts:
            account.used_s = self._now_s()
            account.connections[throttle.peer] -= 1
            if not account.connections[throttle.peer]:
                del account.connections[throttle.peer]
            if not account.connections and not account.is_limited:
                del self._accounts[account.scope]

    def abandoned_debt_s(self, caller: Caller, topic: str) -> float:
        """Returns the time until the publish rates have caught up with the batches of producers that closed early."""
        debt_s = 0.0
        for scope in scopes_of(caller, topic):
            if (account := self.limited.get(scope)) is not None:
                account.advance(self._now_s())
                debt_s = max(debt_s, account.meters["publish"].abandoned_debt_s)
        return debt_s if debt_s >= ROUNDING_S else 0.0

    def measure(self, interval_s: float) -> None:
        """Updates the measured demand for each rate and the metrics after an interval, and forgets idle accounts."""
        now_s = self._now_s()
        for scope, account in list(self.limited.items()):
            account.advance(now_s)
            for _, bucket in account.buckets():
                bucket.measure(interval_s)
            self._metrics.connections.labels(*scope).set(len(account.connections))
            for direction, meter in account.meters.items():
                self._metrics.throttled_seconds.labels(*scope, direction).inc(meter.throttled_s)
                meter.throttled_s = 0.0
            if not account.connections and now_s - account.used_s > IDLE_S:
                self._apply(account, {})
                del self._accounts[scope]

    def _account(self, scope: Scope) -> Account:
        account = self._accounts.get(scope)
        if account is None:
            account = self._accounts[scope] = Account(scope, self._now_s())
            self._apply(account, effective_limits(self._records.known, scope))
        return account

    def _policies_changed(self) -> None:
        for scope, account in list(self._accounts.items()):
            self._apply(account, effective_limits(self._records.known, scope))
            if not account.connections and not account.is_limited:
                del self._accounts[scope]
        for throttle in self._throttles:
            throttle.refresh()

    def _apply(self, account: Account, limits: LimitPolicy) -> None:
        account.advance(self._now_s())
        account.limits = limits
        for name, bucket in account.buckets():
            bucket.set_limit(limits.get(name, 0))
        if account.is_limited:
            self.limited[account.scope] = account
            self._metrics.add(*account.scope)
            self.any_limited.set()
        elif self.limited.pop(account.scope, None) is not None:
            self._metrics.remove(*account.scope)
            if not self.limited:
                self.any_limited.clear()
