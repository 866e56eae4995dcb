"""Lets serializers use known schemas while the metadata store is unavailable."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from magnetar.metadata.outage import NEEDS_STORE
from magnetar.metadata.store import MetadataUnavailable
from magnetar.schema_registry.errors import SchemaProblem
from magnetar.schema_registry.registry import SchemaRegistry


@dataclass(frozen=True, slots=True)
class Registries:
    """The registry in the metadata store, and a read-only registry of the broker's last known records."""

    current: SchemaRegistry
    last_known: SchemaRegistry
    is_cut_off: Callable[[], bool]

    @contextmanager
    def available(self) -> Iterator[SchemaRegistry]:
        """Yields the registry that can respond now. A refusal that rests on stale records becomes a retriable error."""
        if not self.is_cut_off():
            yield self.current
            return
        try:
            yield self.last_known
        except SchemaProblem:
            raise MetadataUnavailable(NEEDS_STORE) from None
