"""Renews leases in a thread of the operating system, even under gevent, where a busy task stops all greenlets.

The thread shares no lock and no connection with other threads, because gevent's belong to one thread. It copies the
dict of leases and sets their attributes, both of which are atomic.
"""

import _thread
import sys
from collections import defaultdict, deque
from collections.abc import Mapping
from time import monotonic
from typing import Any

from magnetar.integrations.celery._errors import GatewayUnavailable, Refused
from magnetar.integrations.celery._gateways import Gateways
from magnetar.integrations.celery._holdings import Lease
from magnetar.integrations.celery._settings import Settings

RECEIPTS_MAX = 10_000
RENEWED_SHARE = 1 / 4
"""A lease is renewed when this share of it has passed. The rest is the longest outage that it certainly survives."""


class Renewer:
    """Runs from its creation until `stop`.

    Attributes:
        lost: The leases that ended while the application may have been working on their messages.
    """

    def __init__(self, settings: Settings, held: Mapping[str, Lease]) -> None:
        self.lost: deque[Lease] = deque()
        self._settings = settings
        self._held = held
        self._tried_s: dict[str, float] = defaultdict(float)
        self._running = _unpatched("allocate_lock")()
        self._running.acquire()
        _unpatched("start_new_thread")(self._run, ())

    def stop(self) -> None:
        self._running.release()

    def _run(self) -> None:
        gateways, lease_s = Gateways(self._settings), self._settings.lease_s
        while not self._running.acquire(timeout=min(1.0, lease_s / 20)):
            by_topic: dict[str, list[Lease]] = defaultdict(list)
            for lease in list(self._held.values()):
                if not lease.is_lost:
                    by_topic[lease.source.topic].append(lease)
            due_s = monotonic() - RENEWED_SHARE * lease_s
            due = [topic for topic, leases in by_topic.items() if any(one.renewed_s <= due_s for one in leases)]
            for topic in sorted(due, key=self._tried_s.__getitem__):
                for start in range(0, len(by_topic[topic]), RECEIPTS_MAX):
                    self._renew(gateways, topic, by_topic[topic][start : start + RECEIPTS_MAX])
        gateways.close()

    def _renew(self, gateways: Gateways, topic: str, leases: list[Lease]) -> None:
        began_s = self._tried_s[topic] = monotonic()
        lease_s, refused = self._settings.lease_s, set[str]()
        path = gateways.queue_path(topic, "extend", visibility_timeout=lease_s)
        try:
            # The timeout leaves time to try other gateways if this one hangs.
            gateways.post(path, {"receipts": [lease.receipt for lease in leases]}, min(max(lease_s / 6, 1.0), 5.0))
        except GatewayUnavailable, ValueError:
            return
        except Refused as error:
            if not error.receipts and error.status != 404:
                return  # The pulls report the same problem, which may end before the leases do.
            refused = set(error.receipts or (lease.receipt for lease in leases))
        for lease in leases:
            if lease.receipt not in refused:
                lease.renewed_s = began_s
            elif lease.outcome is None:
                lease.is_lost = True
                self.lost.append(lease)


def _unpatched(name: str) -> Any:
    monkey = sys.modules.get("gevent.monkey")
    return getattr(_thread, name) if monkey is None else monkey.get_original("_thread", name)
