from testing.broker_fixtures import broker, calls, cluster, connect, produce

__all__ = ["broker", "calls", "cluster", "connect", "produce"]
