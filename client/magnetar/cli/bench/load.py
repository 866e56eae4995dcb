"""Defines a load, which is the workload that a subcommand measures, and the results of one run."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar

from magnetar.cli.bench.latencies import Latencies
from magnetar.cli.bench.local_cluster import ClusterSize
from magnetar.cli.bench.target import Target

if TYPE_CHECKING:
    from magnetar.client import Client


@dataclass(slots=True)
class Tally:
    """The results of one run. Rates are computed over `elapsed_s`. `facts` holds subcommand-specific results."""

    latencies: Latencies = field(default_factory=Latencies)
    messages: int = 0
    payload_bytes: int = 0
    elapsed_s: float = 0.0
    facts: dict[str, Any] = field(default_factory=dict)

    def add(self, messages: int, payload_bytes: int) -> None:
        self.messages += messages
        self.payload_bytes += payload_bytes


Run = Callable[[float], Awaitable[Tally]]
"""Runs the load for about this many seconds."""


@dataclass(frozen=True, slots=True)
class ReadyLoad:
    """A load whose topics, producers and consumers exist.

    Attributes:
        topic: One of the load's topics.
        warm_up: The warm-up function, or None to warm up with `run`.
    """

    topic: str
    run: Run
    warm_up: Run | None = None


class Load(ABC):
    """The load of one subcommand. Its settings are the fields of a dataclass."""

    subcommand: ClassVar[str]
    cluster: ClassVar[str] = "3,1"
    """The default for --local: the numbers of bookies and brokers to start."""

    @property
    def fills_disk(self) -> bool:
        """Whether payloads are written uncompressed during the run, so the rate is comparable with the disk's."""
        return False

    def check(self, local: ClusterSize | None, runs: int) -> None:
        """Raises CommandFailed if the cluster is too small for the load. `local` is None for an existing cluster."""
        return

    @abstractmethod
    def ready(self, client: Client, target: Target) -> AbstractAsyncContextManager[ReadyLoad]:
        """Creates everything that the load needs before the measurement, and deletes it afterwards."""
