"""Controls who may read /metrics, which reveals topic and subscription names. /livez and /readyz need no permission."""

import hmac
from collections.abc import Callable, Iterator
from copy import copy
from pathlib import Path

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from magnetar.node.authorization import bearer_token

TOKEN_BYTES_MAX = 4 << 10

TENANT_LABELS = frozenset({"tenant", "namespace", "topic", "subscription", "group", "subject", "principal", "name"})
"""The labels whose values are chosen by tenants."""

OMITTED = b"# Series that name topics or subscriptions are omitted. Set metrics_token_file to scrape them.\n"


class Scrapes:
    """Decides whether a metrics scrape is allowed.

    Args:
        token_file: The file with the token that a scrape must present over HTTPS; None if no token is needed.
        is_enforced: Returns whether access is enforced. While it is, metrics are not sent in plaintext.
        isolates_tenants: Returns whether tenants must not learn each other's names while access is enforced.
    """

    def __init__(
        self,
        token_file: Path | None = None,
        is_enforced: Callable[[], bool] = lambda: False,
        isolates_tenants: Callable[[], bool] = lambda: False,
    ) -> None:
        self._isolates_tenants = isolates_tenants
        self._token_file = token_file
        self._is_enforced = is_enforced

    def rejection(self, *, is_encrypted: bool, authorization: str) -> tuple[int, str] | None:
        """Returns an HTTP status and a one-line reason, or None if the scrape is allowed."""
        if not is_encrypted and (self._token_file is not None or self._is_enforced()):
            return 403, "metrics are not sent in plain text: scrape them over https"
        if self._token_file is None:
            return None
        try:
            with self._token_file.open("rb") as opened:
                token = opened.read(TOKEN_BYTES_MAX).strip()
        except OSError as error:
            return 503, f"metrics_token_file cannot be read: {(error.strerror or '').lower()}"
        given = bearer_token([("authorization", authorization)])
        if token and hmac.compare_digest(given.encode(), token):
            return None
        return 401, "metrics require the token in metrics_token_file: send `Authorization: Bearer TOKEN`"

    def exposition(self, registry: CollectorRegistry) -> bytes:
        """Returns the metrics for an allowed scrape, without the names of tenants if anyone may scrape."""
        if self._token_file is None and self._is_enforced() and self._isolates_tenants():
            anonymous = CollectorRegistry()
            anonymous.register(_WithoutTenantNames(registry))
            return OMITTED + generate_latest(anonymous)
        return generate_latest(registry)


class _WithoutTenantNames(Collector):
    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = registry

    def collect(self) -> Iterator[Metric]:
        for family in map(copy, self._registry.collect()):
            family.samples = [sample for sample in family.samples if TENANT_LABELS.isdisjoint(sample.labels)]
            yield family
