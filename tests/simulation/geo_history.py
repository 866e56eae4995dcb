"""Records what the clients of two clusters send, receive and acknowledge, and checks the guarantees of replication.

1. Each confirmed message is stored once in each cluster, and a refused or aborted message in neither. A message whose
   outcome is unknown is in both clusters or in neither.
2. The messages of a key that were published at one cluster have the same order in both clusters.
3. No cursor of a replicated subscription acknowledges a message before an application has done so, at either cluster.
   A failover at any moment would therefore skip nothing.
4. In an ordered subscription, no cursor acknowledges a message before the earlier messages with its key and origin.
   A failover would therefore repeat messages in the order of their keys.

Until the first failover, the primary changes only by switches, and more rules hold:

5. The records of the two clusters never both say "primary". In one-way mode, a cluster confirms no message while the
   other one is the primary, and a key has the same order in both clusters, wherever its messages were published.
6. A message whose acknowledgement was confirmed at one cluster is not delivered at the other.
7. A scheduled message is published once.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from itertools import pairwise
from typing import NamedTuple, NoReturn

from magnetar.client import Message
from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace

EAST, WEST = SITES = ("east", "west")


def other(site: str) -> str:
    return WEST if site == EAST else EAST


class Outcome(Enum):
    UNKNOWN = "unknown"
    CONFIRMED = "confirmed"
    ABORTED = "aborted"


@dataclass(slots=True)
class Sent:
    site: str
    topic: str
    key: str
    begun_s: float
    is_scheduled: bool
    outcome: Outcome = Outcome.UNKNOWN


class Place(NamedTuple):
    """Where a cluster has stored a message. The offsets of a key increase through all splits and merges."""

    offset: int
    shard: int


class History:
    """See the module. Each cluster has an observer, which reports every message that the cluster stores."""

    def __init__(self, now: Callable[[], float], fail: Callable[[str], NoReturn]) -> None:
        self._now = now
        self._fail = fail
        self.sent: dict[bytes, Sent] = {}
        self.records: dict[str, GeoNamespace] = {}
        self.has_failed_over = False
        self.created_s: dict[str, float] = {}
        """When the creation of each subscription was confirmed. It need not deliver the messages sent before that."""
        self._primary_since: dict[str, float] = {}
        self._places: dict[tuple[str, str], dict[bytes, list[Place]]] = defaultdict(lambda: defaultdict(list))
        """By site and topic: the places of each payload."""
        self._handled: dict[tuple[str, bytes], float] = {}
        """By subscription and payload: when an application first acknowledged the message."""
        self._settled: dict[tuple[str, str, bytes], float] = {}
        """By site, subscription and payload: when the acknowledgement was first confirmed."""
        self._acknowledged: dict[tuple[str, str, int], dict[int, float]] = defaultdict(dict)
        """By site, subscription and shard: when the cursor first had each offset acknowledged."""

    @property
    def facts(self) -> str:
        confirmed = sum(sent.outcome is Outcome.CONFIRMED for sent in self.sent.values())
        return f"confirmed={confirmed} acknowledged={len(self._handled)}"

    @property
    def primary(self) -> str:
        """The primary of the highest term."""
        site = max(SITES, key=lambda site: self.records[site].term)
        return site if self.records[site].is_primary else other(site)

    # --- what happens ---

    def stored_record(self, site: str, record: GeoNamespace) -> None:
        before, self.records[site] = self.records.get(site), record
        if before is not None and record.term < before.term:
            self._fail(f"term: the term of {site} fell from {before.term} to {record.term}")
        if not record.is_primary:
            self._primary_since.pop(site, None)
            return
        self._primary_since.setdefault(site, self._now())
        if len(self._primary_since) > 1 and not self.has_failed_over:
            self._fail(f"one primary: the records of both clusters say that they are the primary: {self.records}")

    def forget_roles(self) -> None:
        """Notes that replication was disabled. Its terms may begin anew."""
        self.records.clear()
        self._primary_since.clear()

    def message(self, site: str, topic: str, key: str, text: str = "", *, is_scheduled: bool = False) -> bytes:
        """Returns the payload of a new message that is about to be sent."""
        payload = f"{site} {len(self.sent)} {key} {text}".encode()
        self.sent[payload] = Sent(site, topic, key, self._now(), is_scheduled)
        return payload

    def ended(self, payload: bytes, outcome: Outcome) -> None:
        sent = self.sent[payload]
        sent.outcome = outcome
        is_exclusive = self.records[sent.site].mode is GeoMode.ONE_WAY and not self.has_failed_over
        is_late = self._primary_since.get(other(sent.site), math.inf) < sent.begun_s
        if outcome is Outcome.CONFIRMED and is_exclusive and is_late:
            self._fail(f"one primary: {sent.site} confirmed a message while it was the standby: {payload!r}")

    def observed(self, site: str, message: Message) -> None:
        payload, place = message.payload, Place(message.id.offset, message.id.shard)
        sent, places = self.sent[payload], self._places[site, message.topic][payload]
        if message.key != sent.key:
            self._fail(f"changed: a message has the key {message.key!r} at {site}: {payload!r}")
        if place not in places:
            places.append(place)
        may_repeat = message.topic != sent.topic or (sent.is_scheduled and self.has_failed_over)
        if len(places) > 1 and not may_repeat:
            self._fail(f"duplicate: {site} has stored a message twice: {payload!r} {places}")

    def delivered(self, site: str, subscription: str, payload: bytes, opened_s: float) -> None:
        """A consumer that was opened at `opened_s` has received a message."""
        if not self.has_failed_over and self._settled.get((other(site), subscription, payload), math.inf) < opened_s:
            self._fail(f"repeated: {subscription} got an acknowledged message after a switch to {site}: {payload!r}")

    def handled(self, subscription: str, payload: bytes) -> None:
        self._handled.setdefault((subscription, payload), self._now())

    def settled(self, site: str, subscription: str, payload: bytes) -> None:
        self._settled.setdefault((site, subscription, payload), self._now())

    def saw_cursor(self, site: str, shard: int, start: int, cursor: Cursor) -> None:
        """Notes what a cursor has acknowledged in a shard that begins at the offset `start`."""
        known, now = self._acknowledged[site, cursor.name, shard], self._now()
        for offset in (*range(start, cursor.floor), *cursor.acked):
            known.setdefault(offset, now)

    # --- at the end ---

    def missing(self) -> str:
        """Describes a message that has not yet reached both clusters, or returns an empty string."""
        for payload, sent in self.sent.items():
            if sent.outcome is Outcome.CONFIRMED and not self._places[sent.site, sent.topic].get(payload):
                return f"{sent.site} lacks a message that it confirmed: {payload!r}"
        for (site, topic), places in list(self._places.items()):
            for payload, here in places.items():
                if len(self._places[other(site), topic].get(payload, ())) < len(here):
                    return f"{other(site)} lacks a message that {site} has in {topic}: {payload!r}"
        return ""

    def unhandled(self, topic: str, subscription: str) -> list[bytes]:
        return [
            payload for payload in self._owed(EAST, topic, subscription) if (subscription, payload) not in self._handled
        ]

    def _owed(self, site: str, topic: str, subscription: str) -> list[bytes]:
        return [one for one in self.payloads(site, topic) if self.sent[one].begun_s > self.created_s[subscription]]

    def payloads(self, site: str, topic: str) -> list[bytes]:
        return [payload for payload, places in self._places[site, topic].items() if places]

    def check_messages(self, topic: str) -> None:
        for payload in self.payloads(EAST, topic):
            if self.sent[payload].outcome is Outcome.ABORTED:
                self._fail(f"aborted: a message of an aborted transaction is visible: {payload!r}")
        across_origins = self.records[EAST].mode is GeoMode.ONE_WAY and not self.has_failed_over
        for first, second in self._neighbours(EAST, topic, across_origins=across_origins):
            if self._places[WEST, topic][first] > self._places[WEST, topic][second]:
                self._fail(f"order: west has {second!r} before {first!r}, and east has it after")

    def check_cursors(self, topic: str, subscription: str, *, is_ordered: bool) -> None:
        for site in SITES:
            places, acknowledged = self._places[site, topic], self._acknowledged
            times = {
                payload: min(
                    acknowledged[site, subscription, at.shard].get(at.offset, math.inf) for at in places[payload]
                )
                for payload in self._owed(site, topic, subscription)
            }
            for payload, time in times.items():
                if time < self._handled.get((subscription, payload), math.inf):
                    self._fail(f"skipped: {subscription} at {site} passed an unhandled message at {time}: {payload!r}")
            for first, second in self._neighbours(site, topic, across_origins=False) if is_ordered else ():
                if times.get(second, math.inf) < times.get(first, math.inf) < math.inf:
                    self._fail(f"key order: {subscription} at {site} passed {second!r} before {first!r}")

    def _neighbours(self, site: str, topic: str, *, across_origins: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yields the pairs of consecutive messages of each key, except messages that may be stored twice."""
        places, by_key = self._places[site, topic], defaultdict(list)
        for payload in sorted(self.payloads(site, topic), key=lambda payload: places[payload]):
            sent = self.sent[payload]
            if sent.topic == topic and not sent.is_scheduled:
                by_key[sent.key, across_origins or sent.site].append(payload)
        for payloads in by_key.values():
            yield from pairwise(payloads)
