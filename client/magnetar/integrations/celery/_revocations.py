"""Keeps revocations for as long as a task can be delayed.

Celery's workers remember a revocation in memory, for three hours. The transport therefore also stores each one in a
topic, which workers follow. Just before the worker gets a revoked task, the task's id is added to Celery's own set.
Celery then discards the task and reports that as usual.

A worker starts with the revocations that can apply to new tasks. It reads older ones only when it pulls an older task.

The topic also carries the announcements of priority levels, which `_levels.py` explains.
"""

import json
import logging
import re
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from math import inf
from time import time
from typing import Any

from kombu.exceptions import DecodeError
from kombu.serialization import loads

from magnetar.integrations.celery._broadcasts import Follower
from magnetar.integrations.celery._errors import Refused
from magnetar.integrations.celery._gateways import Gateways
from magnetar.integrations.celery._settings import Settings

TOPIC = "__revoked"
RETENTION_S = 400 * 86_400
REMEMBERED_MAX = 500_000
LATER_TASKS_S = 3 * 3600
"""A revoked id applies to tasks that are sent up to this long afterwards. As in Celery, it can then be used again.

A revoked stamp applies only to earlier tasks. Celery applies it to later ones until the worker restarts.
"""

RECENT_S = 600
"""The age of the tasks for which a worker has the revocations when it starts. Broadcast tasks are never older."""

_ANNOUNCEMENT = re.compile(r"level (\d+) (.*)", re.DOTALL)

OnLevel = Callable[[str, int], None]

log = logging.getLogger("magnetar.celery")


def announcement(queue: str, levels: Iterable[int]) -> bytes:
    """Returns the envelope that makes the running workers of a queue pull these levels."""
    return json.dumps({"payload": json.dumps([f"level {level} {queue}" for level in levels])}).encode()


def revocation_in(command: Mapping[str, Any]) -> bytes | None:
    """Returns the envelope that stores what a command for the workers revokes, or None if it revokes nothing."""
    try:
        body = loads(command["body"], command["content_type"], command["content_encoding"], force=True)
        keys = list(_revoked_by(body["method"], body["arguments"]))
    except DecodeError, LookupError, TypeError:
        return None  # Celery has not sent it.
    return json.dumps({"payload": json.dumps(keys)}).encode() if keys else None


def _revoked_by(method: str, arguments: Mapping[str, Any]) -> Iterator[str]:
    if method in ("revoke", "terminate"):
        yield from map(str, _listed(arguments["task_id"]))
    elif method == "revoke_by_stamped_headers":
        stamps = arguments["headers"]
        yield from _keys_of(stamps) if isinstance(stamps, Mapping) else (f"stamp {one}" for one in stamps)


def _keys_of(stamps: Mapping[str, Any]) -> Iterator[str]:
    return (f"stamp {name}={value}" for name, values in stamps.items() for value in _listed(values))


def _listed(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple | set) else [] if value is None else [value]


class Revocations:
    """The revocations that a worker knows. Creating it reads the recent ones."""

    def __init__(self, settings: Settings, gateways: Gateways, on_level: OnLevel) -> None:
        self._settings = settings
        self._on_level = on_level
        self._reading = threading.Lock()
        self._is_closed = False
        # A worker must be allowed to set the retention, without which revocations would be lost after 7 days.
        try:
            gateways.post(gateways.path(TOPIC, "create", retention=RETENTION_S))
        except Refused as error:
            if error.status != 403:
                raise
            raise Refused(
                "a worker's token needs the permission to set how long revocations are kept: grant it `admin` on "
                f"`{settings.namespace}/__*`",
                error.status,
            ) from error
        self._started_s = time()
        self._period = _Period(settings, gateways, self._started_s - RECENT_S - LATER_TASKS_S, on_level)

    def cover(self, gateways: Gateways, sent_s: float) -> None:
        """Returns when the worker knows the revocations for tasks that were sent at this time or later.

        A topic is read only forward, so the whole period is read again. It at least doubles, which keeps that rare.
        """
        needed_s = max(0.0, sent_s - LATER_TASKS_S)
        if not self._period.lacks(needed_s):
            return
        with self._reading:
            if (earlier := self._period).lacks(needed_s):
                doubled_s = max(0.0, 2 * earlier.since_s - self._started_s)
                self._period = _Period(self._settings, gateways, min(needed_s, doubled_s), self._on_level)
                earlier.follower.stop()
                if self._is_closed:
                    self.close()

    def close(self) -> None:
        self._is_closed = True
        self._period.follower.stop()

    def apply(self, fields: Mapping[str, Any], sent_s: float) -> None:
        """Makes Celery discard the task with these fields if it has been revoked."""
        if not (revoked_s := self._period.revoked_s):
            return
        task_id = fields["headers"].get("id") or fields["properties"].get("correlation_id")
        stamps = fields["headers"].get("stamps")
        of_stamps = [revoked_s.get(key, -inf) for key in _keys_of(stamps if isinstance(stamps, Mapping) else {})]
        if sent_s < max([revoked_s.get(str(task_id), -inf) + LATER_TASKS_S, *of_stamps]):
            from celery.worker.state import revoked

            revoked.add(task_id)


class _Period:
    """The revocations since a time. Creating it reads those that are stored, and it then follows the topic."""

    def __init__(self, settings: Settings, gateways: Gateways, since_s: float, on_level: OnLevel) -> None:
        self.since_s = since_s
        self._on_level = on_level
        self.revoked_s: OrderedDict[str, float] = OrderedDict()
        self._has_forgotten = False
        start = datetime.fromtimestamp(int(since_s), UTC).isoformat() if since_s else "earliest"
        page: Any = {"position": start, "at_end": False, "messages": [None]}
        while page["messages"] and not page["at_end"]:
            page = gateways.get(gateways.path(TOPIC, "messages", start=page["position"], max_messages=1000))
            for message in page["messages"]:
                self._add(message)
        self.follower = Follower(settings, TOPIC, page["position"], lambda _, message: self._add(message))

    def lacks(self, since_s: float) -> bool:
        """Returns whether reading from this time on could add revocations for which there is room."""
        return since_s < self.since_s and not self._has_forgotten

    def _add(self, message: Mapping[str, Any]) -> None:
        revoked_s = datetime.fromisoformat(message["publish_time"]).timestamp()
        try:
            keys = list(map(str, json.loads(message["payload"])))
        except KeyError, TypeError, ValueError:
            log.warning("a message is not a revocation, and is ignored (topic=`%s` id=`%s`)", TOPIC, message["id"])
            return
        for key in keys:
            if announced := _ANNOUNCEMENT.fullmatch(key):
                self._on_level(announced[2], int(announced[1]))
                continue
            self.revoked_s[key] = revoked_s
            self.revoked_s.move_to_end(key)
        while len(self.revoked_s) > REMEMBERED_MAX:
            self.revoked_s.popitem(last=False)
            if not self._has_forgotten:
                self._has_forgotten = True
                log.warning("more than %d tasks are revoked, so this worker forgets the oldest", REMEMBERED_MAX)
