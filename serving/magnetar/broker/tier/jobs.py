"""Runs verifications and restores, which take longer than one request, while their clients poll for the result."""

import asyncio
from collections.abc import Awaitable, Callable

from magnetar.catalog.errors import operation_refused
from magnetar.runtime.supervisor import Supervisor
from magnetar.v1.archive_pb2 import ArchiveReport

RUNNING_MAX = 4
POLL_S = 0.5
ABANDONED_S = 30.0
"""A job is cancelled, and its result is forgotten, when no request has asked about it for this long."""
PROBLEMS_MAX = 100

Work = Callable[[ArchiveReport], Awaitable[None]]


class _Job:
    def __init__(self) -> None:
        self.report = ArchiveReport()
        self.ended = asyncio.Event()
        self.error: Exception | None = None
        self.deadline: asyncio.Timeout | None = None


class ArchiveJobs:
    """The jobs of one broker. Their work must be safe to repeat, because a client may switch to another broker."""

    def __init__(self, background: Supervisor) -> None:
        self._background = background
        self._jobs: dict[bytes, _Job] = {}

    async def poll(self, request: bytes, work: Work) -> ArchiveReport:
        """Starts the request's job unless it exists, waits briefly, and returns its report or raises its error."""
        job = self._jobs.get(request) or self._start(request, work)
        if job.deadline is not None and not job.deadline.expired():
            job.deadline.reschedule(asyncio.get_running_loop().time() + ABANDONED_S)
        try:
            await asyncio.wait_for(job.ended.wait(), POLL_S)
        except TimeoutError:
            return job.report
        if job.error is not None:
            self._forget(request, job)  # If the client retries, the job starts again.
            raise job.error
        return job.report

    def _start(self, request: bytes, work: Work) -> _Job:
        if sum(not job.ended.is_set() for job in self._jobs.values()) >= RUNNING_MAX:
            raise operation_refused(
                f"this broker is already verifying or restoring {RUNNING_MAX} topics: try again later"
            )
        job = self._jobs[request] = _Job()
        self._background.spawn(lambda: self._run(request, job, work), "verify or restore an archive")
        return job

    async def _run(self, request: bytes, job: _Job, work: Work) -> None:
        try:
            async with asyncio.timeout(ABANDONED_S) as job.deadline:
                await work(job.report)
            job.report.done = True
        except Exception as error:
            job.error = error
            if job.deadline is not None and job.deadline.expired():
                job.error = None
                self._forget(request, job)
        finally:
            job.deadline = None
            job.ended.set()
        asyncio.get_running_loop().call_later(ABANDONED_S, self._forget, request, job)

    def _forget(self, request: bytes, job: _Job) -> None:
        if self._jobs.get(request) is job:
            del self._jobs[request]


def add_damage(report: ArchiveReport, name: str, reason: str, objects: int, lost_messages: int) -> None:
    report.damaged_objects += max(objects, 1)
    add_loss(report, f"{reason} (object=`{name}` lost_messages=`{lost_messages}`)", lost_messages)


def add_loss(report: ArchiveReport, text: str, messages: int) -> None:
    report.lost_messages += messages
    if len(report.problems) < PROBLEMS_MAX:
        report.problems.append(text)


def add_notice(report: ArchiveReport, text: str) -> None:
    if text not in report.notices:
        report.notices.append(text)
