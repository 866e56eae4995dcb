"""Handles the commands that open, use and close the producers of a connection.

Pulsar's producers have no window. A rate limit and the wait for admission (`broker_api/admission.py`) therefore slow a
client down by holding its whole connection, as they do in Pulsar.
"""

import asyncio
import itertools
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from magnetar.broker_api.admission import Permit
from magnetar.broker_api.api import BrokerApi
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import RpcError, unavailable
from magnetar.pulsar.producers.access import AccessModes
from magnetar.pulsar.producers.chunks import HeldBytes
from magnetar.pulsar.producers.producer import Producer, table_id
from magnetar.pulsar.protocol.client import Handlers, PulsarClient
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.pulsar.protocol.frames import WrongChecksum, frame, parse_content
from magnetar.pulsar.protocol.labels import labels_of
from magnetar.pulsar.protocol.names import Name, native_name
from magnetar.pulsar.schemas.service import Schemas
from magnetar.pulsar.topics import Partition, Topics
from magnetar.pulsar.translation.inward import MESSAGES_MAX, NO_ENCRYPTION, translate
from magnetar.shard.limits.accounts import DEBT_S_MAX
from magnetar.shard.limits.rates import Charge
from magnetar.shard.shard import ServedShard
from magnetar.v1 import broker_pb2
from magnetar.wire.pulsar import commands_pb2 as pb

PRODUCERS_MAX = 10_000
"""The maximum number of producers of one connection. A client has one for each partition."""
NAME_LENGTH_MAX = 1_024
TURN_BYTES = 1 << 20
"""After translating this many uncompressed bytes, a connection lets the broker serve others."""
RATE_CHECK_S = 0.5
"""How soon a waiting Send notices that its rate limit was raised."""


class Producers:
    """The producers of all connections. `live` has them by shard and name."""

    def __init__(self, broker: BrokerApi, topics: Topics, schemas: Schemas) -> None:
        self.broker = broker
        self.live: dict[tuple[int, str], Producer] = {}
        self.access, self.held_bytes = AccessModes(), HeldBytes()
        self._topics = topics
        self._schemas = schemas
        self._name_prefix = f"{broker.settings.id}-{broker.now_us():x}"
        self._numbers = itertools.count()

    def handlers(self, client: PulsarClient) -> Handlers:
        session = ProducerSession(self, client)
        return {"open_producer": session.open, "send": session.send, "close_producer": session.close}

    async def prepare(self, client: PulsarClient, request: pb.OpenProducer) -> tuple[Partition, ServedShard, bytes]:
        """Names the producer if necessary, and returns its partition, its shard and the version of its schema."""
        if len(request.name) > NAME_LENGTH_MAX:
            raise Refusal(f"the producer's name is too long: choose a shorter one (max=`{NAME_LENGTH_MAX}`)")
        if not request.name:
            request.name, request.named_by_user = f"{self._name_prefix}-{next(self._numbers)}", False
        partition = await self._topics.partition(client, request.topic, Rule.PRODUCE)
        topic = partition.name.topic
        if partition.record.exclusivity.is_exclusive:
            raise Refusal(f"the topic is reserved for an exclusive producer: run `magnetar topics share {topic}`")
        if request.encrypts and (await self.broker.topics.keeping(topic)).compaction is not None:
            raise Refusal(NO_ENCRYPTION)
        await self.broker.topics.admit_pulsar(partition.record, marks=True)
        schema = request.schema if request.HasField("schema") else None
        version = await self._schemas.for_producer(client, partition.record, schema)
        if request.initial_subscription:
            name = native_name("subscription", request.initial_subscription)
            if Name(topic).is_persistent:
                await self.broker.consuming.create_initial(client, topic, partition.shard_id, name)
        native = broker_pb2.OpenProducer(topic=topic, shard_id=partition.shard_id, producer_id=table_id(request.name))
        return partition, await self.broker.publishing.prepare(client, native), version

    async def probe_namesake(self, client: PulsarClient, shard: ServedShard, request: pb.OpenProducer) -> None:
        """Frees the producer's name if the client that has it no longer responds."""
        other = self.live.get((shard.shard_id, request.name))
        if other is not None and other.client is not client and request.named_by_user and not request.access:
            await other.client.probe()

    def claim_name(self, producer: Producer) -> None:
        """Raises Refusal if another producer has the name. A generated name passes to its producer's next attempt."""
        request, key = producer.request, (producer.shard.shard_id, producer.request.name)
        if (other := self.live.get(key)) is not None:
            if request.named_by_user or other.request.named_by_user or request.attempt <= other.request.attempt:
                raise Refusal(
                    f"another producer has this name: close it, or choose another name (producer=`{request.name}`)",
                    ErrorCode.PRODUCER_BUSY,
                )
            other.end(unavailable("the producer has reconnected"))
        self.live[key] = producer
        producer.on_close.append(lambda: self.live.__delitem__(key))


class ProducerSession:
    """The producers of one connection, by the ids that the client has chosen."""

    def __init__(self, producers: Producers, client: PulsarClient) -> None:
        self._all = producers
        self._client = client
        self._publishing = producers.broker.publishing
        self._producers: dict[int, Producer] = {}
        self._opening: dict[int, pb.OpenProducer] = {}
        self._turn_bytes = 0
        client.on_end.append(self._close_all)
        client.on_permissions_changed.append(self._check_permissions)

    # --- opening and closing ---

    def open(self, request: pb.OpenProducer) -> Coroutine[Any, Any, None]:
        """A client that has given up waiting repeats the request with the same id, which replaces the earlier one."""
        if (earlier := self._producers.get(request.producer_id)) is not None:
            earlier.finish(b"")
            earlier.close()
        if len(self._producers) >= PRODUCERS_MAX:
            raise Refusal(f"the connection has too many producers: close some (max=`{PRODUCERS_MAX}`)")
        self._opening[request.producer_id] = request
        return self._open(request)

    async def _open(self, request: pb.OpenProducer) -> None:
        number, producer = request.producer_id, None
        try:
            partition, shard, version = await self._all.prepare(self._client, request)
            await self._all.probe_namesake(self._client, shard, request)
            self._check_wanted(request)
            # The request itself may be large, so the producer keeps only a part of it.
            kept = pb.OpenProducer(
                producer_id=number, name=request.name, named_by_user=request.named_by_user, attempt=request.attempt
            )
            producer = Producer(self._all.broker, self._client, kept, partition, shard, self._all.held_bytes)
            producer.labels = labels_of(request.labels)
            epoch = await self._all.access.admit(producer, request, partial(self._check_wanted, request))
            self._check_wanted(request)
            self._all.claim_name(producer)
            self._producers[number] = producer
            producer.on_close.append(lambda: self._producers.__delitem__(number))
            last_sequence = await producer.open()
            self._check_wanted(request)
        except BaseException:
            if producer is not None:
                producer.close()
            raise
        finally:
            if self._opening.get(number) is request:
                del self._opening[number]
        opened = pb.ProducerOpened(
            request_id=request.request_id, name=request.name, last_sequence=last_sequence, schema_version=version
        )
        if epoch is not None:
            opened.access_epoch = epoch
        self._client.send("producer_opened", opened)

    def _check_wanted(self, request: pb.OpenProducer) -> None:
        if self._opening.get(request.producer_id) is not request:
            raise Refusal("the client has closed the producer, or has opened it again", ErrorCode.UNKNOWN)

    def close(self, request: pb.ProducerRequest) -> None:
        done = frame("done", pb.Done(request_id=request.request_id))
        self._opening.pop(request.producer_id, None)
        if (producer := self._producers.get(request.producer_id)) is None:
            self._client.write(done)
        else:
            producer.finish(done)

    def _close_all(self) -> None:
        for producer in list(self._producers.values()):
            producer.close()

    def _check_permissions(self) -> None:
        for producer in list(self._producers.values()):
            try:
                self._client.check(Rule.PRODUCE, Resource(producer.shard.topic))
            except RpcError as refused:
                producer.fail(refused)

    # --- sending ---

    def send(self, command: tuple[pb.Send, memoryview]) -> None:
        send, content = command
        producer = self._producers.get(send.producer_id)
        if producer is None or not producer.accepts:
            return  # The client has yet to learn that the broker closed the producer.
        try:
            envelope, payload = parse_content(content)
        except WrongChecksum as error:
            self._refuse(producer, send, Refusal(str(error), ErrorCode.WRONG_CHECKSUM))
            return
        self._turn_bytes += envelope.plain_bytes if envelope.codec else 0
        must_wait = producer.is_full or producer.throttle.publish or self._turn_bytes > TURN_BYTES
        if must_wait or (permit := self._publishing.admission.check(producer.shard, len(content))) is None:
            self._turn_bytes = 0
            self._client.hold(self._append_later(producer, send, envelope, payload))
        else:
            self._append(producer, send, envelope, payload, permit)

    async def _append_later(
        self, producer: Producer, send: pb.Send, envelope: pb.Envelope, payload: memoryview
    ) -> None:
        now_s, messages = asyncio.get_running_loop().time, min(max(envelope.batch_size, 1), MESSAGES_MAX)
        size_bytes = len(payload) + len(envelope.SerializePartialToString())
        charge = Charge(producer.throttle.publish, messages, size_bytes, now_s(), DEBT_S_MAX)
        while producer.accepts and (wait_s := charge.wait_s(now_s())):  # noqa: ASYNC110
            await asyncio.sleep(min(wait_s, RATE_CHECK_S))
        if producer.is_full:
            with suppress(RpcError):  # The shard has then ended the producer.
                await producer.shard.wait_for_pending()
        admission, shard = self._publishing.admission, producer.shard
        permit = admission.check(shard, size_bytes) or await admission.wait(shard, size_bytes)
        if producer.accepts:
            self._append(producer, send, envelope, payload, permit)
        else:
            permit.end()

    def _append(
        self, producer: Producer, send: pb.Send, envelope: pb.Envelope, payload: memoryview, permit: Permit
    ) -> None:
        is_compacted = producer.shard.log.keeping.compaction is not None
        try:
            incoming = translate(envelope, payload, self._publishing.max_message_bytes, is_compacted=is_compacted)
            producer.append(send, incoming, permit)
        except Refusal as refusal:
            self._refuse(producer, send, refusal)
        finally:
            permit.end()

    def _refuse(self, producer: Producer, send: pb.Send, refusal: Refusal) -> None:
        self._client.report("send", refusal, producer.shard.topic)
        # The C++ client, which those for Python and Node wrap, gives up a Send only after a checksum error. After any
        # other error, it drops the connection and resends until all its pending messages have timed out.
        code = ErrorCode.WRONG_CHECKSUM if self._client.software.startswith("Pulsar-CPP") else refusal.code
        failed = pb.SendFailed(producer_id=send.producer_id, sequence=send.sequence, code=code, reason=refusal.reason)
        producer.restart(frame("send_failed", failed))
