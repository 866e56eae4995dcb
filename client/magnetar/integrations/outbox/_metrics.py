"""Metrics of a relay, in Prometheus's format.

Each scrape asks the database, so the age of the oldest row keeps growing while the relay waits for the cluster.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from magnetar.client.errors import InvalidArgument
from magnetar.integrations.outbox._database import Database, DatabaseFailed
from magnetar.integrations.outbox._table import Table
from magnetar.runtime.extras import install_command

try:
    from prometheus_client import CollectorRegistry, start_http_server
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
    from prometheus_client.registry import Collector
except ImportError:
    raise InvalidArgument(f"the relay's metrics need prometheus-client: run {install_command('outbox')}") from None

log = logging.getLogger("magnetar.outbox")


class _OutboxCollector(Collector):
    def __init__(self, database: Database, published: Callable[[], int]) -> None:
        self._database, self._published = database, published
        self._one_connection = threading.Lock()

    def collect(self) -> Iterator[Metric]:
        yield CounterMetricFamily("magnetar_outbox_published", "Rows that this relay has published", self._published())
        try:
            with self._one_connection, closing(self._database.another()) as database:
                status = Table(database).status()
        except DatabaseFailed:
            status = None
        yield GaugeMetricFamily("magnetar_outbox_database_up", "1 if the table can be read", int(status is not None))
        if status is not None:
            yield GaugeMetricFamily("magnetar_outbox_oldest_age_seconds", "Age of the oldest row", status.oldest_age_s)
            yield GaugeMetricFamily("magnetar_outbox_rows", "Rows that wait to be published", status.rows)
            yield GaugeMetricFamily("magnetar_outbox_failed_rows", "Rows that cannot be published", status.failed_rows)


@contextmanager
def serving_metrics(database: Database, published: Callable[[], int], host: str, port: int) -> Iterator[None]:
    """Serves the metrics while the block runs. Raises InvalidArgument if the port cannot be used."""
    registry = CollectorRegistry()
    registry.register(_OutboxCollector(database, published))
    try:
        server, _ = start_http_server(port, host, registry)
    except (OSError, OverflowError) as error:
        raise InvalidArgument(
            f"the port for metrics cannot be opened: choose another (host=`{host}` port=`{port}` error=`{error}`)"
        ) from None
    log.info("metrics: http://%s:%d/metrics", host, server.server_port)
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
