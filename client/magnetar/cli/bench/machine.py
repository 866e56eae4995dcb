"""Reads the kernel's counters for a process and for the machine's cores."""

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

CLOCK_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class ProcessFigures:
    """The resource usage of a process, read from /proc.

    All figures are zero if they cannot be read. `written` is the number of bytes written to disks.
    """

    cpu_s: float = 0.0
    rss_mb: float = 0.0
    peak_rss_mb: float = 0.0
    written: int = 0

    @classmethod
    def read(cls, pid: int | None) -> ProcessFigures:
        try:
            stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
            io = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
        except OSError:
            return cls()
        ticks = int(stat[11]) + int(stat[12])
        rss_mb, peak_rss_mb = (int(status.get(name, "0 kB").split()[0]) * 1024 / 1e6 for name in ("VmRSS", "VmHWM"))
        return cls(ticks / CLOCK_TICKS_PER_S, rss_mb, peak_rss_mb, int(io["write_bytes"]))

    def since(self, before: ProcessFigures) -> dict[str, float]:
        """Returns the resource usage since `before`. Call `reset_peak` at the start of the interval.

        `rss_growth_mb` is the peak memory since `before` minus the memory at that time.
        """
        return {
            "cpu_s": round(self.cpu_s - before.cpu_s, 2),
            "peak_rss_mb": round(self.peak_rss_mb, 1),
            "rss_growth_mb": round(self.peak_rss_mb - before.rss_mb, 1),
        }


def reset_peak(pid: int) -> None:
    """Restarts the measurement of a process's peak memory at its present size. See proc_pid_clear_refs(5)."""
    with suppress(OSError):  # If the process has exited or belongs to another user, its peak covers its whole lifetime.
        Path(f"/proc/{pid}/clear_refs").write_text("5")


def cpu_times() -> tuple[float, float]:
    """Returns the busy seconds and the total seconds of all cores since the machine started."""
    first = Path("/proc/stat").read_text().splitlines()[0]
    times = [int(field) / CLOCK_TICKS_PER_S for field in first.split()[1:9]]
    return sum(times) - times[3] - times[4], sum(times)  # without idle and iowait
