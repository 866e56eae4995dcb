"""Metrics of the listener for Pulsar's clients."""

from functools import cache

from prometheus_client import CollectorRegistry, Counter, Gauge


class PulsarMetrics:
    """`commands` and `refusals` take the name of a command, and return its counter."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.connections = Gauge("magnetar_pulsar_connections", "Open connections of Pulsar clients", registry=registry)
        self.producers = Gauge(
            "magnetar_pulsar_producers", "Open producers of Pulsar clients, one for each partition", registry=registry
        )
        commands = Counter("magnetar_pulsar_commands", "Commands of Pulsar clients", ("command",), registry=registry)
        refusals = Counter(
            "magnetar_pulsar_refusals", "Commands of Pulsar clients that failed", ("command",), registry=registry
        )
        self.commands, self.refusals = cache(commands.labels), refusals.labels
        self.disconnects = Counter(
            "magnetar_pulsar_cut_connections", "Connections of Pulsar clients that the broker closed", registry=registry
        )
