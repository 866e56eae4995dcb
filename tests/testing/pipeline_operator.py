"""An operator who runs a pipeline, makes a mistake, and then does nothing but what Magnetar prints."""

import asyncio
import json
import re
import time
from contextlib import contextmanager, suppress

import duckdb
from cli.conftest import Magnetar

from magnetar.pipelines._runtime.run_state import Role
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state.changelog import is_running
from magnetar.pipelines._tools.admin import describe_pipeline

WAIT_S = 60
COMMAND = re.compile(r"magnetar ((?:topics (?:restore|policy)|subscriptions seek|pipelines reset) [^`\n]*)")
GIVES_UP = re.compile("cannot be (repaired|computed again|restored)")


@contextmanager
def undoable_server(folder):
    """Yields the command line of a new server once its deletions can be undone."""
    server = Magnetar().start("standalone", "--data-dir", folder, "--port", 0, "--http-port", 0, "--output", "json")
    try:
        address = json.loads(server.process.stdout.readline())["server"]
        cli = Magnetar(address)
        while json.loads(cli.call("cluster", "undo-window", "--output", "json").out)["reach_s"] < 1.5:
            time.sleep(0.2)
        yield cli, address
    finally:
        server.end()


async def until(condition):
    async with asyncio.timeout(WAIT_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


class Operator:
    """`program` returns the pipeline, which writes to the DuckDB file `warehouse`. `log` has all that was printed."""

    def __init__(self, cli, client, program, warehouse):
        self.cli, self.client, self.program, self.warehouse = cli, client, program, warehouse
        self.name, self.log, self.unread = program().name, [], []
        self._run = self._task = None

    async def call(self, *words):
        """Runs a command, which must succeed, and returns its standard error."""
        ran = await asyncio.to_thread(self.cli.run, *words)
        self.log.append(f"$ magnetar {' '.join(words)}\n{ran.err}")
        assert ran.code == 0
        return ran.err

    def _report(self, line):
        self.log.append(line)
        self.unread.append(line)

    async def start(self):
        self._run = PipelineRun(self.client, self.program(), report=self._report)
        self._task = asyncio.create_task(self._run.run())
        await self.catch_up()

    async def stop(self):
        if self._task is not None:
            self._run.stop()
            task, self._task = self._task, None
            await task
        await until(self._is_stopped)

    async def _is_stopped(self):
        return not await is_running(self.client, self.name)

    async def catch_up(self, **options):
        """Waits until the running pipeline has no lag, or runs the stopped one to the end of its input."""
        if self._task is None:
            await PipelineRun(self.client, self.program(), wait=False, report=self._report, **options).run()
            await until(self._is_stopped)
            return
        for _ in range(2):
            began = time.monotonic()

            async def has_caught_up(began=began):
                assert not self._task.done(), self._task.exception()
                statistics = self._run.statistics
                is_reading = statistics.role is Role.ACTIVE and (statistics.received_at or 0) > began
                return is_reading and not (await describe_pipeline(self.client, self.name)).lag_messages

            await until(has_caught_up)

    async def follow(self, text):
        """Carries out the commands in a text, and those that they print, except for their own undo."""
        for command in COMMAND.findall(text):
            await self.follow((await self.call(*command.split())).partition("to undo this")[0])
        if steps := re.findall(r"--rebuild ([\w.-]+)", text.partition("run it once with")[2]):
            await self.catch_up()
            await self.stop()
            for table in re.findall(r"duckdb:\S+/(\w+)", text.partition(" empty ")[2]):
                with suppress(duckdb.CatalogException):  # The table has not received a row yet.
                    self.query(f"DELETE FROM {table}")
            await self.catch_up(rebuild=steps)

    async def repair(self):
        """Follows the pipeline's notices until it has no new ones. A notice about retention is only advice."""
        for _ in range(5):
            await self.catch_up()
            lines, self.unread = [one for one in self.unread if "--retention" not in one], []
            if not (advice := [one for one in dict.fromkeys(lines) if COMMAND.search(one) or "run it once" in one]):
                return
            for line in advice:
                await self.follow(line)
        raise AssertionError("the notices do not end")

    @property
    def has_given_up(self):
        return any(map(GIVES_UP.search, self.log))

    def query(self, text):
        with duckdb.connect(str(self.warehouse)) as database:
            return database.execute(text).fetchall()
