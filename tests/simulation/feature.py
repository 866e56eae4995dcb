"""The interface through which a feature takes part in a run. `combinations.py` lists all features."""

import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, ClassVar

from simulation.workload import Actor
from simulation.world import Shape

from magnetar.client import Client

if TYPE_CHECKING:
    from simulation.engine import Simulation, Site

Life = Callable[[Actor, Client], Awaitable[None]]
"""The work of an application. It is called again when it has returned, or when its process was killed."""


class Feature:
    """A part of a run. The run calls these methods in the order in which they are defined.

    Attributes:
        name: The name for `--with`.
        needs: The features that a run with this feature also has.
        share: The probability that a seed which combines features draws this one.
        calls: The number of calls that the applications of each cluster make. The last feature that sets it decides.
    """

    name: ClassVar[str]
    needs: ClassVar[tuple[str, ...]] = ()
    share: ClassVar[float] = 0.0
    calls: ClassVar[int] = 0

    def __init__(self, run: Simulation) -> None:
        self.run = run
        self.fail = run.fail
        self.rng = random.Random(f"{self.name} {run.seed}")

    def shape(self, shape: Shape) -> Shape:
        """Returns the size and the settings of the clusters, given those that the earlier features chose."""
        return shape

    def attach(self) -> None:
        """Installs observers and settings. `run.sites` exists, but no server has started."""

    def actors(self, site: Site) -> list[Life]:
        """Returns the applications that run at this cluster during the faults."""
        return []

    async def prepare(self) -> None:
        """Creates what the applications need. All servers run, and there are no faults yet."""

    async def start(self) -> None:
        """Starts the work that runs beside the applications, such as an operator or more faults."""

    def heal(self) -> None:
        """Ends the feature's own faults. The applications have yet to finish their last calls."""

    async def stop(self) -> None:
        """Waits for the work that `start` began. The applications have ended."""

    async def verify(self) -> None:
        """Checks the guarantees, and calls `fail` if one is violated."""

    async def drill(self) -> None:
        """Runs and checks a fixed sequence of steps that random faults would rarely produce."""

    def expects_error(self, event: str) -> bool:
        """Returns whether a server may log this error. Any other logged error is a violation."""
        return False

    @property
    def facts(self) -> str:
        """What happened, for the last line of a run's report."""
        return ""
