"""Applications that use the Kafka port, the gateway and the console."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from itertools import cycle

import grpc
import httpx
from cluster.kafka_workload import COMMIT_AGAIN
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from soak.accounting import Account, key_of
from soak.deployment import TIMEOUT_S
from soak.native import consume
from soak.trial import TICK_S, Trial, payload

from magnetar.api.v1 import gateway_pb2 as api
from magnetar.client import EARLIEST

GROUP_PROTOCOLS = ("classic", "consumer")
NOT_COMMITTED = COMMIT_AGAIN | {
    KafkaError._NO_OFFSET,
    KafkaError._ASSIGNMENT_LOST,
    KafkaError.STALE_MEMBER_EPOCH,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
}
ABORTED_SHARE = 0.2
ENDED_DURING_WRITE = "Internal error from Core"
"""grpcio's client reports this instead of a call's status if the call ends, as at its deadline, during a write."""
PAGES = ("/", "/topics", "/topics/public/default/steady", "/brokers", "/storage", "/groups", "/geo", "/pipelines")


async def kafka(trial: Trial) -> None:
    """A transactional producer, a group of each protocol, and a native consumer."""
    await trial.admin.topics.create("kafka", partitions=2)
    await trial.admin.topics.policy("kafka", retention=300)  # Groups do not keep messages.
    account = trial.account("kafka", "native", *GROUP_PROTOCOLS)
    consume(trial, account, "native")
    for protocol in GROUP_PROTOCOLS:
        trial.receiver(f"Kafka group {protocol}", partial(_join_group, trial, account, protocol))
    trial.sender("Kafka producer", partial(_transact, trial, account))


def kafka_settings(trial: Trial) -> dict[str, object]:
    cluster = trial.cluster
    return {
        "bootstrap.servers": cluster.kafka_servers, "security.protocol": "SASL_SSL", "ssl.ca.location": str(cluster.ca),
        "sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "_".join(cluster.token.split("_")[:2]),
        "sasl.password": cluster.token, "logger": logging.getLogger("librdkafka"),
    }  # fmt: skip


async def _transact(trial: Trial, account: Account) -> None:
    producer = Producer(kafka_settings(trial) | {"transactional.id": "soak", "transaction.timeout.ms": 120_000})
    await asyncio.to_thread(producer.init_transactions, TIMEOUT_S)
    async for _ in trial.ticks(tick_s=2 * TICK_S):
        numbers = account.send(20)
        producer.begin_transaction()
        for number in numbers:
            producer.produce("kafka", payload(account, number), key_of(number))
        if trial.rng.random() < ABORTED_SHARE:
            account.withdraw(numbers)
            await asyncio.to_thread(producer.flush, TIMEOUT_S)
            await asyncio.to_thread(producer.abort_transaction, TIMEOUT_S)
        else:
            await asyncio.to_thread(producer.commit_transaction, TIMEOUT_S)
            account.confirm(numbers)


async def _join_group(trial: Trial, account: Account, protocol: str) -> None:
    consumer = Consumer(kafka_settings(trial) | {
        "group.id": protocol, "group.protocol": protocol, "auto.offset.reset": "earliest", "enable.auto.commit": False,
        "isolation.level": "read_committed", "fetch.wait.max.ms": 3000,
    })  # fmt: skip
    try:
        consumer.subscribe(["kafka"])
        for _ in trial.visit():
            await asyncio.sleep(1)
            rows = []
            for message in consumer.consume(1000, 0):
                assert message.error() is None, message.error()
                rows.append(json.loads(message.value()))
                account.receive(protocol, rows[-1], message.key().decode(), f"{message.partition()}:{message.offset()}")
            if rows and await _commit(consumer):
                account.acked(protocol, rows)
    finally:
        await asyncio.to_thread(consumer.close)


async def _commit(consumer: Consumer) -> bool:
    committing = asyncio.create_task(asyncio.to_thread(consumer.commit, asynchronous=False))
    try:
        return not any(partition.error for partition in await asyncio.shield(committing))
    except KafkaException as error:
        if error.args[0].code() not in NOT_COMMITTED:
            raise
        return False
    finally:
        await asyncio.wait([committing])  # Closing the consumer would free what the thread is using.


async def gateway(trial: Trial) -> None:
    """Publishes over HTTP with safe retries, and works on one queue over HTTP and on another over gRPC."""
    account = trial.account("web", "http", "grpc", is_ordered=False)
    url = f"https://{trial.cluster.at('gateway')}/v1/topics/public/default/web"

    async def publish() -> None:
        async with trial.http(url) as http:
            async for _ in trial.ticks():
                numbers = account.send(10)
                path = f"/messages?key_field=k&producer=web&sequence={numbers[0]}"
                lines = b"\n".join(payload(account, number) for number in numbers)
                await _post(http, path, content=lines, headers={"Content-Type": "application/jsonl"})
                account.confirm(numbers)

    async def pull() -> None:
        async with trial.http(f"{url}/subscriptions/http") as http:
            for _ in trial.visit():
                messages = (await _post(http, "/pull?max_messages=100&visibility_timeout=15")).json()["messages"]
                rows = [json.loads(message["payload"]) for message in messages]
                for message, row in zip(messages, rows, strict=True):
                    account.receive("http", row, message["key"], message["id"])
                if messages and trial.rng.random() < 0.9:  # The other leases expire.
                    await _post(http, "/ack", json={"receipts": [message["receipt"] for message in messages]})
                    account.acked("http", rows)

    await trial.admin.topics.create("web")
    for subscription in ("http", "grpc"):
        await trial.admin.subscriptions.create("web", subscription, start=EARLIEST)
    trial.receiver("HTTP consumer", pull)
    trial.receiver("gRPC consumer", partial(_subscribe, trial, account))
    trial.sender("HTTP producer", publish)


async def _post(http: httpx.AsyncClient, path: str, **request: object) -> httpx.Response:
    """Repeats the request after the failures for which the manual says so."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with suppress(httpx.TransportError):
                response = await http.post(path, **request)
                if response.status_code not in (429, 503):
                    assert response.is_success, f"{path}: {response.text:.500}"
                    return response
            await asyncio.sleep(1)


async def _subscribe(trial: Trial, account: Account) -> None:
    """Ends without a goodbye, when the call's deadline expires."""
    cluster, request = trial.cluster, api.SubscribeRequest
    credentials = grpc.ssl_channel_credentials(cluster.ca.read_bytes())
    requests: asyncio.Queue[api.SubscribeRequest | None] = asyncio.Queue()
    requests.put_nowait(request(open=request.Open(topic="web", subscription="grpc", type=api.SUBSCRIPTION_TYPE_QUEUE)))

    async def written() -> AsyncIterator[api.SubscribeRequest]:
        while one := await requests.get():
            yield one

    async with grpc.aio.secure_channel(cluster.at("grpc"), credentials, [("grpc.enable_http_proxy", 0)]) as channel:
        method = channel.stream_stream(
            "/magnetar.api.v1.GatewayService/Subscribe", request.SerializeToString, api.SubscribeResponse.FromString
        )
        try:
            async for response in method(
                written(), timeout=45, metadata=[("authorization", f"Bearer {cluster.token}")]
            ):
                for message in response.messages:
                    account.receive("grpc", json.loads(message.payload), message.key.decode(), message.id)
                if response.messages:
                    requests.put_nowait(request(ack=request.Ack(receipts=[one.receipt for one in response.messages])))
        except grpc.aio.AioRpcError as error:
            is_expected = error.code() in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE)
            if not is_expected and error.details() != ENDED_DURING_WRITE:
                raise
        finally:
            requests.put_nowait(None)


async def monitoring(trial: Trial) -> None:
    """Opens the console's pages, and saves the servers' metrics."""
    cluster = trial.cluster
    pages, servers = cycle(PAGES), cycle([*cluster.brokers, "bookie0"])

    async def look() -> None:
        async with trial.http() as http:
            response = await http.get(f"http://{cluster.at('console')}{next(pages)}")
            assert response.status_code in (200, 503), f"{response.url}: {response.status_code}"
            server = next(servers)
            with suppress(httpx.TransportError):  # The server may be the victim of a fault.
                metrics = (await http.get(cluster.metrics_url(server))).raise_for_status()
                (cluster.folder / f"logs/{server}.metrics").write_text(metrics.text)

    trial.sender("monitoring", look, 15)


APPLICATIONS = (kafka, gateway, monitoring)
