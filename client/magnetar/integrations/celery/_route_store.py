"""Reads and changes the namespace's `RouteTable` for one connection.

1. A record is written only if it changes the table, so the topic stays small.
2. A process uses its copy of the table for FRESH_S, and one that changes a binding then waits that long. A message that
   is sent after the change has returned therefore follows it, although senders do not read for each message.
3. A message for a named queue with the most urgent priority, which is the default, needs no table.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from math import inf
from time import monotonic, sleep
from typing import Any

from magnetar.integrations.celery._errors import Refused, unless_forbidden
from magnetar.integrations.celery._gateways import Gateways
from magnetar.integrations.celery._route_table import Binding, RouteTable, binding_record
from magnetar.integrations.celery._routes import Routes

TOPIC = "__routes"
KEPT_S = 10 * 366 * 86_400
"""The longest retention that a gateway sets."""

FRESH_S = 0.5
EXISTS_S = 5.0
"""How long a sender assumes that a queue still exists."""


class RouteStore:
    """Its methods raise the errors of a request."""

    def __init__(self, gateways: Gateways, routes: Routes) -> None:
        self._gateways = gateways
        self._routes = routes
        self._is_kept: bool | None = None
        self._settled_s = -inf

    def table(self, age_s_max: float = FRESH_S) -> RouteTable:
        table, now_s = self._routes.table, monotonic()
        if now_s < table.read_s + age_s_max:
            return table
        try:
            table = self._read(table, now_s)
        except Refused as error:
            if error.status not in (400, 404):
                raise
            # The topic is missing, or it was created again and does not know the position.
            table = RouteTable(read_s=now_s) if error.status == 404 else self._read(RouteTable(), now_s)
        if now_s >= self._routes.table.read_s:
            self._routes.table = table
        return table

    def _read(self, table: RouteTable, now_s: float) -> RouteTable:
        page: Any = {"position": table.position, "at_end": False, "messages": [None]}
        while page["messages"] and not page["at_end"]:
            with self._needing("consume"):
                page = self._gateways.get(
                    self._gateways.path(TOPIC, "messages", start=page["position"], max_messages=1000)
                )
            table = table.after(page["messages"], page["position"], now_s)
        return table

    def keep(self) -> bool:
        """Creates the topic. Returns False if the token may not set its retention, which a worker then does."""
        if self._is_kept is None:
            with self._needing("consume"):
                self._is_kept = self._gateways.create(TOPIC, retention=KEPT_S, ttl=KEPT_S)
        return self._is_kept

    def write(self, records: Sequence[bytes]) -> None:
        self.keep()
        with self._needing("produce"):
            self._gateways.publish(TOPIC, records)
        with unless_forbidden():
            self.table(0)

    @contextmanager
    def _needing(self, permission: str) -> Iterator[None]:
        try:
            yield
        except Refused as error:
            if error.status != 403:
                raise
            raise self.refusal(permission) from error

    def refusal(self, permission: str) -> Refused:
        return Refused(
            f"the token needs the permission to use the stored routes: grant it `{permission}` on "
            f"`{self._gateways.settings.namespace}/{TOPIC}`",
            403,
        )

    # --- bindings ---

    def bind(self, binding: Binding, kind: str) -> None:
        if self.table().type_of(binding) != kind:
            self._change([binding], kind)

    def unbind(self, is_selected: Callable[[Binding], bool]) -> None:
        self._routes.forget(is_selected)
        if bindings := [one for own in self.table(0).bindings.values() for one in own if is_selected(one)]:
            self._change(bindings, None)
            self.settle()

    def _change(self, bindings: Iterable[Binding], kind: str | None) -> None:
        self.write([binding_record(binding, kind) for binding in bindings])
        self._settled_s = monotonic() + FRESH_S

    def settle(self) -> None:
        """Returns when all senders follow the changes of this connection."""
        if (left_s := self._settled_s - monotonic()) > 0:
            sleep(left_s)

    def existing(self, queues: Collection[str]) -> list[str]:
        """Leaves out the queues whose topics were deleted. Their bindings would otherwise fill them again."""
        checked, now_s = self._routes.existence, monotonic()
        for queue in queues:
            if now_s >= checked.get(queue, (False, -inf))[1]:
                exists = self._gateways.backlog(self._gateways.settings.topic_of(queue)) is not None
                checked[queue] = exists, now_s + (EXISTS_S if exists else FRESH_S)
        return [queue for queue in queues if checked[queue][0]]
