"""Gateways lease the messages of a queue. Their workers outlive them, and send receipts through any gateway."""

from collections import Counter
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial

from simulation.backlogs import counted
from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import QUIET_S, TOPIC, TopicFeature
from simulation.history import Outcome, Sent
from simulation.workload import Actor

from magnetar.client import EARLIEST, Backoff, Client, Producer
from magnetar.gateway.core.leased_queue import LeasedQueue, QueueOptions
from magnetar.gateway.core.receipts import Receipt, Subscription
from magnetar.v1.broker_pb2 import LEASE_ACTION_ACK, LEASE_ACTION_COUNT, LEASE_ACTION_EXTEND, LEASE_ACTION_NACK

LEASED = "replicated-leases"
EXERCISE_S = 60.0
"""An exercise leaves leases of this duration, which the next exercise finds."""


@dataclass(eq=False)
class Job:
    """A delivery that a worker has. Its lease lasts at least until `until_s`."""

    site: Site
    receipt: Receipt
    sent: Sent
    until_s: float
    extended_s: float = 0.0


class Leases(TopicFeature):
    name = "leases"

    def attach(self) -> None:
        self.shared.subscriptions[LEASED] = "queue"
        self._is_key_ordered = self.rng.random() < 0.5
        self._jobs: list[Job] = []
        self._deliveries = Counter[int]()
        self._loses_leases = self.run.has("restore")
        self._drops_messages = any(map(self.run.has, ("restore", "rejoin", "failover", "quotas", "compaction")))

    @property
    def facts(self) -> str:
        return f"leases={self._deliveries.total()}"

    def actors(self, site: Site) -> list[Life]:
        return [self.shared.application(site, self._gateway) for _ in range(2)]

    def _open(self, client: Client) -> AbstractAsyncContextManager[LeasedQueue]:
        return LeasedQueue.open(
            client, Subscription("", TOPIC, LEASED), QueueOptions(0, self._is_key_ordered), EARLIEST
        )

    async def _gateway(self, site: Site, actor: Actor, client: Client) -> None:
        rng = actor.rng
        async with self._open(client) as queue:
            while actor.take() and rng.random() > 0.1:
                await self._pull(site, queue, rng.choice([1, 5]), rng.choice([0.5, 3.0, 8.0]))
                if rng.random() < 0.05:
                    await actor.die()
                for job in rng.sample(self._jobs, len(self._jobs) // 2):
                    if job in self._jobs:
                        await rng.choice([self._ack, self._ack, self._nack, self._extend])(site, queue, job)
                await actor.pause()

    async def _pull(self, site: Site, queue: LeasedQueue, count: int, visibility_s: float) -> bool:
        began_s = self.run.now()
        leased = await queue.pull(count, QUIET_S, visibility_s)
        queue.send(LEASE_ACTION_COUNT, leased, visibility_s)
        for receipt, message in leased.items():
            job = Job(site, receipt, self.shared.seen(site, message), began_s + visibility_s)
            self.run.note(LEASED, site.name, "receives", job.sent.number)
            self.history.delivered(site.name, LEASED, job.sent, began_s, is_calm=self.shared.is_calm)
            if message.redelivery_count > self._deliveries[job.sent.number]:
                self.fail(f"attempts: a delivery that no worker received was counted for {job.sent}")
            self._deliveries[job.sent.number] += 1
            if job.sent.number in self.history.handled[LEASED]:
                job.until_s = 0.0  # A late acknowledgement is on its way.
            self._check_alone(job)
            self._jobs.append(job)
        return bool(leased)

    def _is_leased(self, job: Job) -> bool:
        return job.until_s > self.run.now() and job.sent.outcome is not Outcome.DELETED and not self._loses_leases

    def _check_alone(self, job: Job) -> None:
        for other in filter(self._is_leased, self._jobs if self._is_leased(job) else ()):
            if other.site is not job.site:
                continue
            if other.receipt[:3] == job.receipt[:3]:
                self.fail(f"leases: two workers have {job.sent}")
            if self._is_key_ordered and other.sent.key == job.sent.key and not self._drops_messages:
                self.fail(f"leases: two workers have one key: {other.sent} and {job.sent}")

    async def _ack(self, site: Site, queue: LeasedQueue, job: Job) -> None:
        if job.site is site:
            self.history.handled[LEASED].add(job.sent.number)
            for other in self._jobs:
                if other.sent is job.sent:
                    other.until_s = 0.0
        refused = await queue.settle(LEASE_ACTION_ACK, [job.receipt], 0.0)
        self._jobs = [other for other in self._jobs if other is not job]
        if not refused and (job.site is not site or job.sent.outcome is Outcome.DELETED):
            self.fail(f"receipts: a receipt of another cluster or a deleted topic was accepted for {job.sent}")
        if not refused:
            self.history.acknowledged(site.name, LEASED, job.sent)

    async def _nack(self, site: Site, queue: LeasedQueue, job: Job) -> None:
        job.until_s = 0.0
        await queue.settle(LEASE_ACTION_NACK, [job.receipt], Backoff(0.1, 60).delay_s(job.receipt.redeliveries))

    async def _extend(self, site: Site, queue: LeasedQueue, job: Job) -> None:
        # Each extension of a job names the same end, because concurrent requests may reach the broker in any order.
        until_s = job.extended_s = job.extended_s or max(job.until_s, self.run.now()) + 3.0
        refused = await queue.settle(LEASE_ACTION_EXTEND, [job.receipt], until_s - self.run.now())
        if refused and job.site is site and self._is_leased(job) and not self._drops_messages:
            self.fail(f"leases: a lease ended early for {job.sent}")
        if not refused and job.until_s:
            job.until_s = until_s

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Leases all that is available, and then acknowledges the jobs of the previous exercise."""
        earlier = list(self._jobs)
        async with self._open(client) as queue:
            for _ in range(4):  # A new owner delivers nothing during its first second.
                await self._pull(site, queue, 100, EXERCISE_S)
            for job in earlier:
                await self._ack(site, queue, job)

    async def drain(self) -> None:
        await self.shared.primary.call(partial(self._finish_all, self.shared.primary))

    async def _finish_all(self, site: Site, client: Client) -> None:
        async with self._open(client) as queue:
            while True:
                while self._jobs:
                    await self._ack(site, queue, self._jobs[0])
                if (
                    not await self._pull(site, queue, 100, 3.0)
                    and not (await counted(client, TOPIC, LEASED)).backlog_messages
                ):
                    return
