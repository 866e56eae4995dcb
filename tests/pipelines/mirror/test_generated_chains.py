"""Generated pipelines without options give the results of the same queries run one after the other in PostgreSQL.

Each round changes two mirrored tables, publishes events, and lets the pipelines catch up. A refusal is a failure.
"""

import asyncio
import json
import random
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal

import psycopg
import pytest
from pydantic import BaseModel

from magnetar.client import EARLIEST, LATEST, MagnetarError
from magnetar.pipelines import Pipeline, Postgres
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._runtime import instance, outage_monitor, sources
from magnetar.pipelines._runtime.chains import catching_up
from magnetar.pipelines._runtime.edits import stored_input
from magnetar.pipelines._runtime.runner import PipelineRun
from testing import generated_chains as chains
from testing.generated_chains import COLUMNS, FIRST_TIME, ROUND, STREAMS, TABLES, TYPES

CHAINS, ROUNDS, EVENTS, CHANGES = 4, 2, 20, 16
RUN_S = 150
EVERYDAY_SEEDS = (1, 8)
SEEDS = [pytest.param(one, marks=() if one in EVERYDAY_SEEDS else pytest.mark.long) for one in range(12)]


class Sale(BaseModel):
    id: int
    ref: int | None
    kind: str | None
    amount: Decimal | None
    n: int | None
    seen: datetime


@pytest.fixture(autouse=True)
def short_waits_and_small_groups(monkeypatch):
    monkeypatch.setattr(instance, "IDLE_S", 0.1)
    monkeypatch.setattr(outage_monitor, "RESPONSE_S", RUN_S)
    monkeypatch.setattr(catching_up, "SPREAD_S", 0.2)
    for module in (sources, stored_input):
        monkeypatch.setattr(module, "GROUP_ROWS_MAX", 12)


class Inputs:
    """The sources of one seed, in PostgreSQL and as topics."""

    def __init__(self, shop, dice):
        self.shop, self.dice, self.shards = shop, dice, dice.choice([1, 3])
        self.topics = {one.name: f"{shop.name}.{shop.name}.{one.name}" for one in TABLES}
        self.topics |= {one.name: f"{shop.name}_{one.name}" for one in STREAMS}

    async def create(self):
        for one in TABLES:
            self.shop.sql(f"CREATE TABLE {one.name} ({TYPES}, PRIMARY KEY (id))")
        for one in STREAMS:
            self.shop.sql(f"CREATE TABLE {one.name} ({TYPES})")
            await self.shop.client.admin.topics.create(self.topics[one.name], shards=self.shards)

    def execute(self, statements):
        with psycopg.connect(self.shop.dsn, autocommit=True) as connection:
            for statement, parameters in statements:
                connection.execute(statement, parameters)

    async def play(self, round):
        changed = TABLES if round or self.dice.random() < 0.7 else TABLES[:1]  # The other table starts empty.
        self.execute(change for one in changed for change in chains.draw_changes(self.dice, one.name, CHANGES))
        await self.shop.run(*(one.name for one in TABLES))
        for one in STREAMS:
            rows = chains.draw_events(self.dice, round, EVENTS)
            self.execute((f"INSERT INTO {one.name} VALUES (%s, %s, %s, %s, %s, %s)", [*row.values()]) for row in rows)
            options = {} if one.is_text else {"schema": Sale}
            async with self.shop.client.producer(self.topics[one.name], **options) as producer:
                for row in rows:
                    payload = plain(row, round) if one.is_text else Sale(**row)
                    await producer.send(payload, key=str(row["id"] % 5), event_time=row["seen"])


def plain(row, round):
    """No query uses `zip`, which changes its type."""
    return json.dumps({**row, "seen": row["seen"].isoformat(), "zip": "SW1A" if round else 10115}, default=str).encode()


class Subject:
    """The pipeline of one chain."""

    def __init__(self, inputs, chain, dice):
        self.shop, self.topics, self.chain, self.dice = inputs.shop, inputs.topics, chain, dice
        last = chain.steps[-1]
        # A key of a table in PostgreSQL cannot be NULL, as that of a group can.
        has_key = last.key and not any(one.form.startswith(("totals", "tumble")) for one in chain.steps)
        self.sink = f"{last.name}_sink" if (has_key or not last.is_table) and dice.random() < 0.5 else None
        # A running join may also see the totals of later events, and an idle shard would make rows late.
        self.may_follow = not chain.joins_events and (inputs.shards == 1 or "windows" not in last.follows)
        self.following, self.failure, self.compared = None, None, 0

    def new_run(self, **options):
        pipeline = Pipeline(self.chain.name)
        for step, query in chains.for_pipeline(self.chain, self.topics):
            target = Postgres(self.shop.dsn, self.sink) if self.sink and step is self.chain.steps[-1] else step.name
            every = step.hours and f"{step.hours} hours"
            pipeline.sql(query, to=target, every=every)
        return PipelineRun(self.shop.client, pipeline, **options)

    def before_round(self):
        if self.failure is None and self.may_follow and self.dice.random() < 0.5:
            run = self.new_run()
            self.following = run, asyncio.create_task(run.run())

    async def after_round(self, round):
        if self.failure is not None:
            return
        is_last = round == ROUNDS - 1
        try:
            async with asyncio.timeout(RUN_S):
                await self.interrupt()
                await self.new_run(wait=False, close_windows=self.chain.closes or is_last).run()
            for step in self.chain.steps:
                self.shop.sql(chains.for_postgres(step, FIRST_TIME + round * ROUND))
                if not step.is_nested and (self.chain.closes or is_last or "windows" not in step.follows):
                    await self.compare(step)
        except (AssertionError, MagnetarError, StepFailed, TimeoutError) as error:
            self.failure = f"round {round}, sink {self.sink}: {type(error).__name__}: {error}\n{self.chain}"

    async def interrupt(self):
        """Stops the run that has followed this round, or may cancel a new run after some of its commits."""
        if self.following is not None:
            (run, task), self.following = self.following, None
            run.stop()
            await task
        elif self.dice.random() < 0.5:
            run, commits = self.new_run(wait=False), self.dice.randint(2, 6)
            task = asyncio.create_task(run.run())
            while not task.done() and run.statistics.commits < commits:
                await asyncio.wait([task], timeout=0.02)
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def compare(self, step):
        query = f"SELECT {', '.join(COLUMNS)} FROM {{}}".format
        expected = Counter(self.shop.sql(query(step.name)))
        if not self.sink or step is not self.chain.steps[-1]:
            found = await self.rows_in_topic(step)
        else:
            exists = self.shop.sql(f"SELECT to_regclass('{self.sink}')") != [(None,)]
            found = self.shop.sql(query(self.sink)) if exists else []
        found = Counter((*row[:-1], row[-1] and row[-1].replace(tzinfo=row[-1].tzinfo or UTC)) for row in found)
        if found != expected:
            raise AssertionError(f"{step.name} lacks {[*(expected - found)][:3]} and has {[*(found - expected)][:3]}")
        self.compared += expected.total()

    async def rows_in_topic(self, step):
        async with self.shop.client.reader(step.name, start=EARLIEST, stop=LATEST, create=True) as reader:
            messages = [(one.key, one.payload) async for one in reader]
        payloads = filter(None, dict(messages).values()) if step.is_table else (one for _, one in messages)
        rows = [json.loads(one, parse_float=Decimal) for one in payloads]
        return [(*map(row.get, COLUMNS[:-1]), row["seen"] and datetime.fromisoformat(row["seen"])) for row in rows]


def chains_of(seed, prefix):
    return [chains.draw_chain(random.Random(f"{seed} {at}"), f"{prefix}_c{at}") for at in range(CHAINS)]


@pytest.mark.timeout((ROUNDS + 1) * RUN_S)
@pytest.mark.parametrize("seed", SEEDS)
async def test_every_step_of_a_chain_has_the_rows_that_postgresql_computes(shop, seed):
    inputs = Inputs(shop, random.Random(seed))
    subjects = [
        Subject(inputs, one, random.Random(f"{seed} run {at}")) for at, one in enumerate(chains_of(seed, shop.name))
    ]
    await inputs.create()
    for round in range(ROUNDS):
        for one in subjects if round else ():
            one.before_round()
        await inputs.play(round)
        await asyncio.gather(*(one.after_round(round) for one in subjects))
    failures = [one.failure for one in subjects if one.failure]
    assert not failures, "\n".join(failures)
    assert sum(one.compared for one in subjects) >= 50
