"""What a pipeline run shares with each of its instances: its options and its statistics."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum

from magnetar.client import Position
from magnetar.pipelines._runtime.replaced_rows import ReplacedRows


@dataclass(slots=True, kw_only=True)
class RunOptions:
    """What the operator has asked of a run. `PipelineRun` describes the arguments."""

    start: Position | None
    drop: Collection[str]
    """The steps and topics whose state is to be deleted. An instance clears this once it has deleted that state."""
    memory: str | None
    wait: bool
    report: Callable[[str], None]
    no_rebuild: Collection[str] = ()
    rebuild: Collection[str] = ()
    """The steps whose results are to be computed again. An instance clears this once it has done that."""
    replaced: Mapping[str, ReplacedRows] = field(default_factory=dict)
    """The rows that the queries skip, by topic. They are kept only if an instance ends with RowWasReplaced."""
    close_windows: bool = False
    stopping: bool = False


class Role(Enum):
    """What a process does for its pipeline."""

    STARTING = "starting"
    """It looks for another instance, loads the state, or opens the topics and targets."""
    STANDBY = "standby"
    ACTIVE = "active"


@dataclass(slots=True)
class RunStatistics:
    """What this process has done, over all of its instances."""

    counts: Counter[str] = field(default_factory=Counter)
    """The counters of `StepsOfRun`. Rows whose commit failed are counted again."""
    role: Role = Role.STARTING
    received_at: float | None = None
    """When the active instance last looked for new rows, on the monotonic clock. None while no instance reads rows."""
    unavailable_targets: int = 0
    starts: int = 0
    rebuilds: int = 0
    rebuilt_results: int = 0
    commits: int = 0
    commits_s: float = 0.0
    state_bytes: int = 0
    pending_results: int = 0
    behind: int | None = None
    """The number of input messages that are not processed yet, as last counted. None while no instance runs."""
    event_time: datetime | None = None
    """The windows of all queries have closed up to this time."""
    has_open_windows: bool = False
    """Whether the run ended with rows in windows that the next run will close."""
    ended_mirrors: Mapping[str, bool] = field(default_factory=dict)
    """For each mirrored input, whether its mirror has left it. Scrapes read it, so it is replaced and never changed."""
    heartbeats_at: Mapping[str, float] = field(default_factory=dict)
    """For each input from Debezium, the Unix time at which its last processed heartbeat was published."""
    dead_reported: int = 0
    dead_reported_at: float = -math.inf

    def instance_ended(self) -> None:
        """Forgets the values that only an active instance knows, so that a standby does not report them."""
        self.role = Role.STARTING
        self.behind = self.received_at = None
        self.ended_mirrors, self.heartbeats_at = {}, {}
        self.unavailable_targets = self.pending_results = 0
