"""The metrics that the server roles export."""

from pathlib import Path
from tempfile import TemporaryDirectory

from prometheus_client import CollectorRegistry

from magnetar.bookie.metrics import BookieMetrics
from magnetar.broker.geo.links.metrics import LinkMetrics
from magnetar.broker.health.clock_task import ClockMetrics
from magnetar.broker.health.metadata_space_task import MetadataSpaceMetrics
from magnetar.broker.tier.restore_metrics import RestoreMetrics
from magnetar.gateway.core.metrics import GatewayMetrics
from magnetar.kafka.network.metrics import KafkaMetrics
from magnetar.ledger.metrics import LedgerMetrics
from magnetar.managed_log.metrics import CompactionMetrics, MergeMetrics, TierMetrics
from magnetar.metadata.server.metrics import ServerMetrics
from magnetar.node.audit import AuditLog
from magnetar.node.certificates import new_authority
from magnetar.node.tls import ServerCertificate
from magnetar.node.tokens import JwtRules
from magnetar.node.tokens_task import JwtTokens
from magnetar.pulsar.network.metrics import PulsarMetrics
from magnetar.repair.metrics import RepairMetrics
from magnetar.roles.connections import RackTraffic
from magnetar.shard.metrics import BrokerMetrics
from magnetar.transactions.metrics import TransactionMetrics
from testing.certificate_files import write_certificate


def registry_of_all_roles() -> CollectorRegistry:
    registry = CollectorRegistry()
    BookieMetrics(registry, "bookie0")
    BrokerMetrics(registry)
    ClockMetrics(registry)
    MetadataSpaceMetrics(registry)
    CompactionMetrics(registry)
    MergeMetrics(registry)
    RestoreMetrics(registry)
    GatewayMetrics(registry)
    LinkMetrics(registry)
    TierMetrics(registry)
    TransactionMetrics(registry)
    LedgerMetrics.of(registry)
    ServerMetrics(registry)
    RepairMetrics.of(registry)
    AuditLog(registry)
    KafkaMetrics(registry, lambda: 0)
    PulsarMetrics(registry)
    RackTraffic("", registry)
    JwtTokens(JwtRules("", "", 1), "", registry, lambda: 0)
    with TemporaryDirectory() as folder:
        ServerCertificate(write_certificate(Path(folder), new_authority("test", days=1), "localhost"), registry)
    return registry
