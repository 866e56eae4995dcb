"""The metrics of transactions."""

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

COMMIT_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
OUTCOMES = ("committed", "aborted", "timeout", "operator")


class TransactionMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        ended = Counter(
            "magnetar_broker_transactions",
            "Transactions that this broker decided: committed, or aborted by the client, a timeout or an operator",
            ["outcome"],
            registry=registry,
        )
        self.ended = {outcome: ended.labels(outcome) for outcome in OUTCOMES}
        self.unproven = Counter(
            "magnetar_broker_unproven_requests",
            "Transactional requests that a Kafka client had to repeat, to show that it still uses their connection",
            registry=registry,
        )
        self.open = Gauge(
            "magnetar_broker_transactions_open",
            "Transactions that this broker coordinates and that are open or not yet settled in all their shards",
            registry=registry,
        )
        self.oldest = Gauge(
            "magnetar_broker_transaction_oldest_seconds",
            "How long the oldest unsettled transaction has held back messages in this broker's shards",
            registry=registry,
        )
        self.commit_seconds = Histogram(
            "magnetar_broker_transaction_commit_seconds",
            "The time from the decision to commit until all shards of the transaction have stored it",
            buckets=COMMIT_BUCKETS_S,
            registry=registry,
        )
