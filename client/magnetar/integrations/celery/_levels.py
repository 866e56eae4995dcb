"""Opens the priority levels of a queue only when they are used, because each needs a topic and a pull from each worker.

1. Before the first message of a level is sent, the level is *announced*: first to the running workers, and then in the
   route table. A sender that dies in between has sent nothing, so the next one announces the level again.
2. Celery's workers get announcements through the revocations, which saves each a stream. Other consumers follow the
   route table.
3. The first consumer of a queue looks for the topics of levels that the table lacks, and *registers* the queue.
4. A queue that is being consumed without a registration has workers that pull only the first level, as those of
   Magnetar 0.6.0 do. Its messages stay in that level.
"""

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

from magnetar.integrations.celery import _revocations, _route_store
from magnetar.integrations.celery._broadcasts import Follower, end_of
from magnetar.integrations.celery._errors import Refused, unless_forbidden
from magnetar.integrations.celery._gateways import Gateways
from magnetar.integrations.celery._route_store import RouteStore
from magnetar.integrations.celery._route_table import RouteTable, level_record
from magnetar.integrations.celery._routes import Routes


class Levels:
    """The levels of one connection's queues. A level is given by its first priority.

    Attributes:
        announced: The pairs of a queue and a level that have arrived since the connection began to consume. Another
            thread adds them.
    """

    def __init__(self, gateways: Gateways, routes: Routes, store: RouteStore, wake: Callable[[], None]) -> None:
        self.announced: set[tuple[str, int]] = set()
        self._gateways = gateways
        self._settings = gateways.settings
        self._routes = routes
        self._store = store
        self._wake = wake
        self._opened: set[tuple[str, int]] = set()
        self._unregistered: set[str] = set()
        self._pulled: dict[str, frozenset[int]] = {}
        self._followers: dict[int, Follower] = {}

    # --- sending ---

    def to_send(self, queue: str, priority: int) -> int:
        """Returns the level for a message, once the queue's consumers will find it there."""
        level = self._settings.level_of(priority)
        if not level or (queue, level) in self._opened or level in self._routes.table.levels_of(queue):
            return level
        try:
            known = self._store.table().levels_of(queue)
        except Refused as error:
            if error.status != 403:
                raise
            is_announced = self._exists(queue, level)  # A level is created only after its announcement.
        else:
            if not known and not self._settings.has_own_steps and self._has_other_consumers(queue):
                return 0
            is_announced = level in known
        if not is_announced:
            self._announce(queue, [level])
        self._opened.add((queue, level))
        return level

    def _has_other_consumers(self, queue: str) -> bool:
        """Returns whether an unregistered queue has lost messages to a consumer, or was created by one."""
        topic = self._settings.topic_of(queue)
        if queue not in self._unregistered and (counts := self._gateways.backlog(topic)) is not None:
            with unless_forbidden():
                ever = sum(int(shard.partition("_")[2]) for shard in end_of(self._gateways, topic).split("."))
                is_bound = any(one.queue == queue for own in self._routes.table.bindings.values() for one in own)
                if counts["backlog"] < ever or not (ever or counts["scheduled"] or is_bound):
                    self._unregistered.add(queue)
        return queue in self._unregistered

    def _announce(self, queue: str, levels: Collection[int]) -> None:
        if opened := [level for level in levels if level]:
            self._gateways.create(_revocations.TOPIC, retention=_revocations.RETENTION_S)
            self._gateways.publish(_revocations.TOPIC, [_revocations.announcement(queue, opened)])
        self._store.write([level_record(queue, level) for level in sorted(levels)])

    def _exists(self, queue: str, level: int) -> bool:
        return self._gateways.backlog(self._settings.topic_of(queue, level)) is not None

    # --- receiving ---

    def to_pull(self, queue: str) -> list[int]:
        """Returns the levels that a consumer must pull now, with the most urgent first."""
        self._store.keep()
        known, steps = self._store.table().levels_of(queue) | self._pulled.get(queue, set()), self._settings.levels
        levels = known | (set(steps) if self._settings.has_own_steps else {0})
        if 0 not in known:
            levels |= {level for level in steps if level not in levels and self._exists(queue, level)}
        if levels != known:
            with unless_forbidden():  # The next consumer then looks for the topics again.
                self._announce(queue, levels)
        self._pulled[queue] = levels
        return sorted(levels)

    def add(self, queue: str, level: int) -> None:
        if (queue, level) not in self.announced:
            self.announced.add((queue, level))
            self._wake()

    def follow(self) -> None:
        """Receives the announcements that are made after the process's copy of the table was read."""
        if os.getpid() not in self._followers:
            self._store.keep()
            position = self._store.table().position
            self._followers[os.getpid()] = Follower(self._settings, _route_store.TOPIC, position, self._add_record)

    def _add_record(self, position: str, message: Any) -> None:
        for queue, levels in RouteTable().after([message], position, 0).levels.items():
            for level in levels:
                self.add(queue, level)

    def close(self) -> None:
        with suppress(KeyError):
            self._followers.pop(os.getpid()).stop()
