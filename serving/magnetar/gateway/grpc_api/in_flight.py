"""Decides when the messages of a `Subscribe` call time out, and which of their deliveries are failed attempts.

The gateway sends messages ahead, and cannot see when the caller takes one from its buffer. It knows only that a caller
reads them in order. Rules:

1. A message is *started* if it was sent while nothing was in flight, if the caller has responded to it or to a later
   message, or if the caller has settled all earlier ones. The other messages may be *unread*.
2. Each response of the caller restarts the timeout of the unread messages. A response to a delivery that has timed
   out, or to one from an earlier call, also shows that a message that was only presumed to be started is unread.
3. If an unread message times out, its delivery is excused. If the call ends with several messages in flight, the
   deliveries of all of them are excused, because any of them may be the cause.
4. A message with an excused delivery is a *suspect*. A call has one suspect in flight at a time, and that one is not
   excused again once it is started. The limit doubles while the caller stays connected without settling its suspects,
   because the caller may be collecting a batch.
5. A caller that has let a started message time out may be *stuck* in its handler. Until the caller responds again,
   the deliveries of all other messages are excused. Otherwise one handler that hangs would turn the whole queue into
   dead letters.

Pure: this module does no I/O.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from magnetar.gateway.core.receipts import Receipt

TRUST_AFTER_S_MAX = 10.0
RENEW_BEYOND_S = 0.5
"""A lease is renewed when its message's timeout ends this much later. The lease's grace period covers the rest."""

BLAME_UNREAD_FROM = 3
"""The number of earlier deliveries from which the end of a call counts even for a suspect that may be unread. A
concurrent caller can crash on a message without having responded to any.
"""


class Failures(NamedTuple):
    """Deliveries that have ended without a response."""

    counted: list[Receipt]
    excused: list[Receipt]


@dataclass(slots=True)
class _Times:
    timeout_s: float
    lease_s: float


class InFlight:
    """The messages that were sent on one call and are not settled. Times are those of the event loop."""

    def __init__(self, visibility_s: float) -> None:
        self._visibility_s = visibility_s
        self._started: dict[Receipt, _Times] = {}
        self._unread: OrderedDict[Receipt, _Times] = OrderedDict()
        self._unread_until_s = 0.0
        self._presumed: Receipt | None = None
        """The message that is started only because nothing is in flight before it."""
        self._stuck_on: set[tuple[int, int]] = set()
        """The shard and offset of each message that the caller may be stuck on."""
        self._has_settled = False
        self._suspects: dict[Receipt, None] = {}
        self._suspects_max = 1
        self._suspect_sent_s = 0.0

    def __len__(self) -> int:
        return len(self._started) + len(self._unread)

    def __contains__(self, receipt: Receipt) -> bool:
        return receipt in self._started or receipt in self._unread

    @property
    def receipts(self) -> list[Receipt]:
        return [*self._started, *self._unread]

    @property
    def is_stuck(self) -> bool:
        return bool(self._stuck_on)

    @property
    def suspects_allowed(self) -> int:
        """How many more suspects may be sent. At 0, the messages behind them wait too."""
        return self._suspects_max - len(self._suspects)

    def sent(self, receipt: Receipt, now_s: float, *, is_suspect: bool = False) -> None:
        until_s = now_s + self._visibility_s
        self._unread[receipt] = _Times(until_s, until_s)
        if len(self) == 1:
            self._presumed = self._start_next()
        if is_suspect:
            self._suspects[receipt], self._suspect_sent_s = None, now_s
        elif not self._suspects:
            self._suspects_max = 1

    def settled(self, receipts: Iterable[Receipt], now_s: float) -> None:
        """Records acknowledgements and nacks. Receipts of other calls are ignored."""
        if own := self._responded(receipts, now_s):
            self._has_settled = True
            self._remove(own)
            if self._unread and not self._started:
                self._presumed = self._start_next()

    def requested(self, receipts: Collection[Receipt], now_s: float, *, is_finished: bool) -> None:
        """Records a request that arrived on this call, in case it refers only to deliveries from before these."""
        if not receipts or any(receipt in self._started or receipt in self._unread for receipt in receipts):
            return
        self._stuck_on = set() if is_finished else {receipt[:2] for receipt in receipts}
        self._unread_until_s = now_s + self._visibility_s
        if self._presumed is not None and self._presumed in self._started:
            self._started[self._presumed].timeout_s = self._unread_until_s

    def extended(self, receipts: Iterable[Receipt], now_s: float, visibility_s: float) -> None:
        for receipt in self._responded(receipts, now_s):
            self._started[receipt] = _Times(now_s + visibility_s, now_s + visibility_s)

    def advance(self, now_s: float) -> Failures:
        """Removes and returns the deliveries that have timed out, and raises the limit on suspects if that is due."""
        trust_after_s = min(TRUST_AFTER_S_MAX, self._visibility_s / 8)
        if self.suspects_allowed <= 0 and now_s >= self._suspect_sent_s + trust_after_s:
            self._suspects_max *= 2
        counted = [receipt for receipt, times in self._started.items() if times.timeout_s <= now_s]
        excused = [one for one, times in self._unread.items() if max(times.timeout_s, self._unread_until_s) <= now_s]
        if excused and not self._started and excused[0] in self._suspects:
            counted.append(excused.pop(0))
        failures = self._failed([*counted, *excused], counted)
        self._stuck_on.update(receipt[:2] for receipt in failures.counted)
        return failures

    def renewals(self) -> dict[float, list[Receipt]]:
        """Returns the deliveries whose leases would end before their timeouts, grouped by the new end."""
        found: dict[float, list[Receipt]] = defaultdict(list)
        for deliveries, at_least_s in ((self._started, 0.0), (self._unread, self._unread_until_s)):
            for receipt, times in deliveries.items():
                if (timeout_s := max(times.timeout_s, at_least_s)) > times.lease_s + RENEW_BEYOND_S:
                    # The margin saves a write for each of the next responses.
                    times.lease_s = timeout_s + self._visibility_s / 4
                    found[times.lease_s].append(receipt)
        return found

    def ended(self, *, is_orderly: bool) -> Failures:
        """Removes and returns all deliveries, because the caller has closed its side of the call or is gone."""
        receipts = self.receipts
        if is_orderly and self._has_settled:
            counted = []  # The caller finished a message and left, while the next one was on its way.
        elif len(receipts) == 1 and not self._has_settled:
            counted = receipts
        else:
            first = list(self._suspects)[:1]
            counted = [one for one in first if one in self._started or one.redeliveries >= BLAME_UNREAD_FROM]
        return self._failed(receipts, counted)

    def _failed(self, receipts: list[Receipt], blamed: list[Receipt]) -> Failures:
        counted = dict.fromkeys(one for one in blamed if not self._stuck_on or one[:2] in self._stuck_on)
        self._remove(receipts)
        return Failures(list(counted), [receipt for receipt in receipts if receipt not in counted])

    def _responded(self, receipts: Iterable[Receipt], now_s: float) -> list[Receipt]:
        own = [receipt for receipt in receipts if receipt in self._started or receipt in self._unread]
        for receipt in own:
            while receipt in self._unread:
                self._start_next()
        if own:
            self._unread_until_s, self._presumed = now_s + self._visibility_s, None
            self._stuck_on.clear()
        return own

    def _start_next(self) -> Receipt:
        receipt, times = self._unread.popitem(last=False)
        times.timeout_s = max(times.timeout_s, self._unread_until_s)
        self._started[receipt] = times
        return receipt

    def _remove(self, receipts: Iterable[Receipt]) -> None:
        for receipt in receipts:
            self._started.pop(receipt, None)
            self._unread.pop(receipt, None)
            self._suspects.pop(receipt, None)
