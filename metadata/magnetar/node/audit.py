"""The audit log, which records who changed something and whose calls were rejected.

Each line is one JSON object, without payloads or tokens. A repeated rejection or failure is written once, and then once
a minute with its count, so that a client that keeps retrying cannot fill the disk.
"""

import collections
import json
import os
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import structlog
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from prometheus_client import CollectorRegistry, Counter

from magnetar.node.authorization import OF_RESOURCES, Caller, Resource, Rule

REPEATED_S = 60.0
KINDS_MAX = 1_000
"""The maximum number of distinct rejections tracked at a time. Further rejections appear only in the metric."""
OF_PRINCIPAL_MAX = KINDS_MAX // 2
"""The limit per caller, so that a caller who varies its requests cannot keep other callers out of the log."""

REQUEST_CHARACTERS_MAX = 4_000
"""The maximum size of a request in an audit entry. A larger request loses its largest fields."""
ERROR_CHARACTERS_MAX = 300
UNWRITTEN_MAX = 1_000
"""The maximum number of entries that wait for the file. Older ones remain only in the process log."""
FLUSH_S = 5.0

_URL_SECRETS = re.compile(r"(?s)(?:^([a-z0-9]+://)?.*@)|[?#].*")

log = structlog.get_logger("magnetar.audit")


class AuditFileError(Exception):
    """The audit file cannot be written. The message gives the cause and the remedy."""


@dataclass(slots=True)
class _Repeated:
    """A rejection or failure that was logged at `since_s` and has occurred `times` more times since."""

    since_s: float
    entry: Mapping[str, Any]
    times: int = 0


class AuditLog:
    """Writes audit entries to `file`, or to the process log if there is no file.

    Other programs may move the file away, for example to rotate it. Raises AuditFileError if the file cannot be
    written.
    """

    def __init__(
        self, registry: CollectorRegistry, file: Path | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.has_file = file is not None
        self._file = file
        self._unwritten = collections.deque[str](maxlen=UNWRITTEN_MAX)
        self._has_failed = True  # The last write of an earlier process may have been cut short.
        if file is not None:
            try:
                _append(file, "")
            except OSError as error:
                reason = (error.strerror or str(error)).lower()
                raise AuditFileError(
                    f"cannot write the audit log: {reason}; choose another audit_file (file=`{file}`)"
                ) from None
        self._clock = clock
        self._repeated: dict[tuple[str, ...], _Repeated] = {}
        self._kinds = collections.Counter[str]()
        """The number of tracked rejections for each principal."""
        self._refused = Counter(
            "magnetar_refused_calls",
            "Calls that no token or grant allows, by whether they were rejected or only logged",
            ("outcome",),
            registry=registry,
        )
        for outcome in ("refused", "observed"):
            self._refused.labels(outcome)  # Create the series up front, so that alerts see the first rejection.

    def refused(
        self, caller: Caller, why: str, rule: Rule | None, resource: Resource | None, *, observed: bool
    ) -> None:
        """Records a rejected call. With `observed`, the call was admitted because access is not yet enforced."""
        outcome = "observed" if observed else "refused"
        self._refused.labels(outcome).inc()
        target = _target(rule, resource or Resource())
        key = (outcome, caller.principal, caller.token_id, caller.method, target, why if rule is None else rule.name)
        needs = "a valid token" if rule is None else rule.value
        self._count(key, {**_who(caller), "target": target, "decision": outcome, "needs": needs, "reason": why})

    def administered(
        self, caller: Caller, request: Message | Mapping[str, Any], error: str = "", group: str = ""
    ) -> None:
        """Writes what an administrator has changed, or may have changed before the `error`.

        Skips RPCs that are dry runs or that a broker has forwarded. `group` is the principal of the caller's group
        that allowed the change, if its own permissions did not.
        """
        if getattr(request, "dry_run", False) or getattr(request, "passed_on", False):
            return
        shown = _shortened(request if isinstance(request, Mapping) else _fields(request))
        entry = {**_who(caller), "decision": "allowed", "request": shown}
        if group:
            entry["allowed_by"] = group
        if error:
            entry["error"] = error[:ERROR_CHARACTERS_MAX]
        if not error or not self._count(("failed", caller.principal, caller.method, str(shown)), entry):
            self._write(entry)

    def _count(self, key: tuple[str, ...], entry: Mapping[str, Any]) -> bool:
        """Writes a new entry, or counts a repeated one. Returns False if too many entries are tracked to do either."""
        if (known := self._repeated.get(key)) is not None:
            known.times += 1
        elif len(self._repeated) < KINDS_MAX and self._kinds[entry["principal"]] < OF_PRINCIPAL_MAX:
            self._kinds[entry["principal"]] += 1
            self._repeated[key] = _Repeated(self._clock(), entry)
            self._write(entry)
        return key in self._repeated

    def write_repeated(self, age_s: float = REPEATED_S) -> None:
        """Writes the counts of repeated rejections that are `age_s` old. Call this periodically."""
        now_s = self._clock()
        for key, known in list(self._repeated.items()):
            if now_s - known.since_s >= age_s:
                del self._repeated[key]
                if known.times:
                    self._write({**known.entry, "times": known.times})
        self._kinds = collections.Counter(principal for _, principal, *_ in self._repeated)

    def close(self) -> None:
        """Writes the counts and entries that are still in memory."""
        self.write_repeated(0.0)
        with suppress(OSError):  # The process log already has these entries.
            self._write_unwritten()

    def _write(self, entry: Mapping[str, Any]) -> None:
        if self._file is None:
            log.warning("access", **entry)
            return
        line = json.dumps({"time": datetime.now(UTC).isoformat(timespec="milliseconds"), **entry})
        self._unwritten.append(f"{line}\n")
        try:
            self._write_unwritten()
        except OSError as error:
            log.error("the audit log cannot be written: check its disk", problem=str(error))
            log.warning("access", **entry)

    async def flush(self) -> None:
        """Writes the entries that the file has not accepted yet. Call this periodically. Raises OSError."""
        self._write_unwritten()

    def _write_unwritten(self) -> None:
        while self._file is not None and self._unwritten:
            start = "\n" if self._has_failed and _ends_within_line(self._file) else ""
            self._has_failed = True
            _append(self._file, start + self._unwritten[0])
            self._has_failed = False
            self._unwritten.popleft()


def _fields(request: Message) -> dict[str, Any]:
    """Returns the fields of a request. A store's location may not have been checked for credentials yet."""
    fields = MessageToDict(request, preserving_proto_field_name=True)
    for location in fields.values():
        for name in location.keys() & {"url", "endpoint"} if isinstance(location, dict) else ():
            if not location[name].startswith("file:///"):
                location[name] = _URL_SECRETS.sub(r"\1...", location[name])
    return fields


def _shortened(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields as JSON values. A large request keeps its small fields, which name its target."""
    text = json.dumps(fields, default=str)
    values: dict[str, Any] = json.loads(text)
    if len(text) <= REQUEST_CHARACTERS_MAX:
        return values
    shown, room = {}, REQUEST_CHARACTERS_MAX
    for size, name in sorted((len(json.dumps({name: value})), name) for name, value in values.items()):
        if (room := room - size) >= 0:
            shown[name] = values[name]
    return shown | {"characters": len(text)}


def _append(file: Path, text: str) -> None:
    """Appends to the file, reopening it each time so that it can be moved away.

    Only the owner may read the file, because it shows who does what.
    """
    with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "w", encoding="ascii") as opened:
        opened.write(text)


def _ends_within_line(file: Path) -> bool:
    """Returns whether the last line is incomplete, as it can be after the disk was full."""
    with suppress(OSError):
        if file.stat().st_size:
            with file.open("rb") as opened:
                opened.seek(-1, os.SEEK_END)
                return opened.read(1) != b"\n"
    return False


def _who(caller: Caller) -> dict[str, str]:
    proofs = {"token_id": caller.token_id, "certificate_serial": caller.certificate_serial}
    known = {name: value for name, value in proofs.items() if value}
    return {"principal": caller.principal, **known, "peer": caller.peer, "method": caller.method}


def _target(rule: Rule | None, resource: Resource) -> str:
    """Names what a rejected call was about. A caller without the permission on any topic is rejected unread."""
    named = " ".join(filter(None, (resource.topic, resource.subscription, resource.transactional_id[:255])))
    return named or ("*/*/*" if rule in OF_RESOURCES else "")
