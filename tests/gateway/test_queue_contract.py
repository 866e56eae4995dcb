"""Generated histories through each interface of a queue, compared with `queue_model.py`.

QUEUE_SEEDS=20 runs more histories. Odd seeds use key order.
"""

import asyncio
import os
import random
from contextlib import suppress

import grpc.aio
import pytest
from gateway.queue_model import QueueModel

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import EARLIEST, Backoff, DeadLetter, InvalidArgument, SubscriptionNotFound
from magnetar.client.consumer import core_of
from magnetar.gateway.core.receipts import Receipt, Subscription
from testing.broker_fixtures import cluster  # noqa: F401
from testing.gateway_world import PATIENCE_S, numbers_in, refusal
from testing.queue_site import TOPIC, WORK, site_on, until
from testing.steady_clock import steady_clock  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("steady_clock")]

DELIVERIES_MAX = 2
LONG_S = 3600
SHORT_S = 0.1
STEPS = {
    "publish": 9, "receive": 10, "ack": 7, "nack": 6, "delay": 1, "extend": 3, "expire": 4,
    "seek": 1, "recreate": 1, "restart_gateways": 1, "restart_broker": 1,
}  # fmt: skip
"""How often each step occurs in a history."""


class Http:
    """Sends each request to the next gateway. A request returns whether it had an effect."""

    def __init__(self, site):
        self.site = site

    async def open(self):
        pass

    close = reconnect = flush = open

    def _gateway(self):
        self.site.gateways.reverse()
        return self.site.gateways[0]

    async def receive(self, wait_s):
        found = await self._gateway().pull(
            wait=wait_s, visibility_timeout=LONG_S, max_deliveries=DELIVERIES_MAX, max_messages=3
        )
        return [(message, message["redelivery_count"]) for message in found]

    async def request(self, operation, message, seconds):
        query = {"ack": {}, "nack": {"delay": seconds}, "extend": {"visibility_timeout": seconds}}[operation]
        response = await self._gateway().on_queue(operation, message, **query)
        assert response.is_success or refusal(response) == (409, "not_held")
        return response.is_success

    async def seek(self):
        await self.site.subscriptions.seek(TOPIC, WORK, EARLIEST)


class Grpc(Http):
    async def open(self):
        self.call = await self._gateway().subscribe(visibility_timeout_seconds=LONG_S, max_deliveries=DELIVERIES_MAX)
        self.messages, self.outcomes = asyncio.Queue(), asyncio.Queue()
        self.reading = asyncio.create_task(self._read())

    async def _read(self):
        with suppress(grpc.aio.AioRpcError):
            while (response := await self.call.read()) is not grpc.aio.EOF:
                for message in response.messages:
                    self.messages.put_nowait((message, message.redelivery_count))
                for receipt in (*response.acknowledged, *response.expired):
                    self.outcomes.put_nowait((receipt, receipt in response.acknowledged))

    async def close(self):
        self.call.cancel()
        await asyncio.gather(self.reading, return_exceptions=True)

    async def reconnect(self):
        await self.reading
        assert self.messages.empty()
        await self.open()

    async def receive(self, wait_s):
        with suppress(TimeoutError):
            return [await asyncio.wait_for(self.messages.get(), wait_s)]
        return []

    async def request(self, operation, message, seconds):
        more = {"ack": {}, "nack": {"delay_seconds": seconds}, "extend": {"visibility_timeout_seconds": seconds}}
        receipts = [message.receipt]
        if operation != "ack":
            # Only a request that has an expired receipt gets a response.
            shard = int(message.id.partition(":")[0])
            receipts.append(Receipt(shard, 0, 0).text(Subscription("", f"public/default/{TOPIC}", WORK)))
        await self.call.write(pb.SubscribeRequest(**{operation: {"receipts": receipts, **more[operation]}}))
        outcomes = [await self.outcomes.get()]
        outcomes += [self.outcomes.get_nowait() for _ in range(self.outcomes.qsize())]
        return dict(outcomes).get(message.receipt, True)


class Python(Http):
    """A request returns None, because the client does not tell whether it had an effect."""

    async def open(self):
        self.queue = self.site.client.queue_consumer(
            TOPIC,
            subscription=WORK,
            ack_timeout=LONG_S,
            redelivery=Backoff(0, 0),
            dead_letter=DeadLetter(DELIVERIES_MAX),
        )
        core_of(self.queue).limit_slots(1)  # This worker handles all its messages concurrently.
        await self.queue.__aenter__()

    async def flush(self):
        """Waits until the nacks of expired messages are confirmed."""

        async def is_idle():
            return all(fetcher._is_idle() for fetcher in core_of(self.queue).subscription_fetchers)

        await until(is_idle)

    async def close(self):
        with suppress(SubscriptionNotFound):
            await self.queue.close()

    async def receive(self, wait_s):
        return [(message, message.redelivery_count) for message in await self.queue.receive_batch(3, wait_s)]

    async def request(self, operation, message, seconds):
        if not message.batch.source.belongs_to(core_of(self.queue)):
            with pytest.raises(InvalidArgument, match="another consumer"):
                self.queue.ack(message)
        elif operation == "extend":
            message.extend(seconds)
            await asyncio.sleep(0)  # The new timeout starts in the loop's next iteration.
        else:
            await (self.queue.ack(message) if operation == "ack" else self.queue.nack(message, seconds))

    async def seek(self):
        await self.queue.seek(EARLIEST)


class History:
    def __init__(self, site, interface, seed):
        self.site, self.interface, self.rng = site, interface, random.Random(seed)
        self.model = QueueModel(is_key_ordered=bool(seed % 2), deliveries_max=DELIVERIES_MAX)
        self.received = {}
        """The interface's message for each delivery that the worker has not acknowledged or nacked."""

    async def run(self):
        await self._create()
        steps = [name for name, times in STEPS.items() for _ in range(times)]
        self.rng.shuffle(steps)
        try:
            for step in ["publish"] * 4 + ["receive", *steps, "receive"]:
                print(step)
                await getattr(self, step)()
                if isinstance(self.interface, Grpc):  # A call receives messages without asking for them.
                    await self.receive()
            assert await self.interface.receive(0.5) == []
            assert await self._has_backlog()
            assert numbers_in(await self.site.dead_letters()) == self.model.dead_letters
        finally:
            await self.interface.close()

    async def _create(self):
        """Creates the subscription. The interfaces say nothing about key order, so they inherit it."""
        order = self.model.is_key_ordered
        async with self.site.client.queue_consumer(TOPIC, subscription=WORK, start=EARLIEST, key_ordered=order):
            pass
        await self.interface.open()

    async def _has_backlog(self):
        return await self.site.backlog() == len(self.model.backlog)

    async def publish(self):
        key = self.rng.choice("abcd")
        await self.site.publish(self.model.publish(key), key=key)

    async def receive(self):
        while self.model.available:
            found = await self.interface.receive(PATIENCE_S / 2)
            assert found, f"messages {self.model.available} were not delivered"
            for message, redelivery_count in found:
                delivery = self.model.receive(*numbers_in([message]))
                assert redelivery_count == delivery.failures
                self.received[delivery] = message

    async def _request(self, operation, seconds, in_model):
        """Applies a request to a delivery. Those that have failed before or have ended are preferred."""
        if not self.received:
            return
        deliveries, letters = sorted(self.received), len(self.model.dead_letters)
        weights = [
            1 if one.round < self.model.round else 2 + 8 * self.model.failures[one.message] for one in deliveries
        ]
        [delivery] = self.rng.choices(deliveries, weights)
        expected = in_model(delivery)
        print(" ", delivery, expected)
        message = self.received[delivery] if operation == "extend" else self.received.pop(delivery)
        assert await self.interface.request(operation, message, seconds) in (expected, None)
        if len(self.model.dead_letters) > letters:
            await until(self._has_backlog)

    async def ack(self):
        await self._request("ack", 0, self.model.ack)

    async def nack(self):
        await self._request("nack", 0, self.model.fail)

    async def delay(self):
        await self._request("nack", LONG_S, lambda delivery: self.model.fail(delivery, is_delayed=True))

    async def extend(self):
        await self._request("extend", LONG_S, self.model.extend)

    async def expire(self):
        await self._request("extend", SHORT_S, self.model.fail)
        await asyncio.sleep(2.5 * SHORT_S)  # A broker rounds the end of a lease up to a multiple of 0.1 s.
        await self.interface.flush()

    async def seek(self):
        await self.interface.seek()
        self.model.start_over()

    async def recreate(self):
        await self.site.subscriptions.delete(TOPIC, WORK)
        await self.interface.close()
        self.model.start_over()
        await self._create()

    async def restart_gateways(self):
        await self.site.restart_gateways()
        await self.interface.reconnect()

    async def restart_broker(self):
        await self.site.restart_broker(kill=self.rng.random() < 0.5)


@pytest.mark.parametrize("interface", [Python, Http, Grpc])
@pytest.mark.parametrize("seed", range(int(os.environ.get("QUEUE_SEEDS", "2"))))
async def test_a_history_has_the_results_of_the_model(cluster, interface, seed):  # noqa: F811
    async with site_on(cluster, shards=2) as site:
        await History(site, interface(site), seed).run()
