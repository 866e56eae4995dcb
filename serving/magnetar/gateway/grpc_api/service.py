"""The gRPC server of the gateway: its methods, their errors, and reflection."""

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
from google.protobuf.wrappers_pb2 import StringValue
from grpc_reflection.v1alpha import reflection, reflection_pb2

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client._tooling.values import checked_name, full_topic
from magnetar.gateway.core.errors import INTERNAL, RequestTooLarge, for_caller
from magnetar.gateway.core.gateway import Gateway, offsets_of
from magnetar.gateway.core.positions import position_before, position_text, start_of
from magnetar.gateway.core.publishing import outcomes_of
from magnetar.gateway.core.receipts import Subscription
from magnetar.gateway.core.sizes import parts_of
from magnetar.gateway.grpc_api.messages import Responses, converted, new_messages, parse
from magnetar.gateway.grpc_api.subscriptions import SubscribeCall
from magnetar.gateway.settings import RECEIVED_MAX, REQUEST_BYTES_MAX
from magnetar.rpc.message_sizes import LARGEST_BATCH_BYTES

SERVICE = pb.DESCRIPTOR.services_by_name["GatewayService"].full_name
MANAGEMENT = pb.DESCRIPTOR.services_by_name["ManagementService"].full_name
REFLECTED = (SERVICE, MANAGEMENT, reflection.SERVICE_NAME)
UNARY_CALLS_MAX = 2000

OPTIONS = (
    # By default, gRPC would share its port with a second gateway, which may belong to another cluster.
    ("grpc.so_reuseport", 0),
    ("grpc.max_receive_message_length", LARGEST_BATCH_BYTES),
    ("grpc.max_metadata_size", 16 << 10),
    # Pings detect a caller whose host has vanished, so that its messages are redelivered.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.http2.ping_timeout_ms", 20_000),
    ("grpc.server_handshake_timeout_ms", 10_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.max_connection_idle_ms", 300_000),
)

log = logging.getLogger("magnetar.gateway")


def grpc_server(gateway: Gateway) -> grpc.aio.Server:
    """Returns a server that has no port yet."""
    server = grpc.aio.server(options=OPTIONS, maximum_concurrent_rpcs=gateway.limits.streams + UNARY_CALLS_MAX)
    service = _Service(gateway)
    methods = {
        "Publish": grpc.unary_unary_rpc_method_handler(service.publish),
        "Subscribe": grpc.stream_stream_rpc_method_handler(service.subscribe),
        "Read": grpc.unary_stream_rpc_method_handler(service.read),
    }
    management = {
        "CreateTopic": grpc.unary_unary_rpc_method_handler(service.create_topic),
        "CreateSubscription": grpc.unary_unary_rpc_method_handler(service.create_subscription),
        "GetBacklog": grpc.unary_unary_rpc_method_handler(service.backlog),
        "Purge": grpc.unary_unary_rpc_method_handler(service.purge),
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE, methods)])
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(MANAGEMENT, management)])
    reflection.enable_server_reflection(REFLECTED, server)
    # Newer tools ask for version 1 of reflection, whose messages are the same.
    describe = grpc.stream_stream_rpc_method_handler(
        reflection.aio.ReflectionServicer(REFLECTED).ServerReflectionInfo,
        reflection_pb2.ServerReflectionRequest.FromString,
        reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    newer = grpc.method_handlers_generic_handler(
        "grpc.reflection.v1.ServerReflection", {"ServerReflectionInfo": describe}
    )
    server.add_generic_rpc_handlers([newer])
    return server


class _Service:
    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    async def publish(self, data: bytes, context: Any) -> bytes:
        async with self._call("publish", context) as (token, metadata):
            with self._gateway.reserved(len(data)):
                if len(data) > REQUEST_BYTES_MAX:
                    await self._check_size(token, data)
                request = parse(pb.PublishRequest, data, may_be_large=True)
                delay_s = request.deliver_after_seconds if request.HasField("deliver_after_seconds") else None
                new = new_messages(request.messages, delay_s).traced(metadata)
                sequence = request.sequence if request.HasField("sequence") else None
                ids = await self._gateway.publish(token, full_topic(request.topic), new, request.producer, sequence)
        return pb.PublishResponse(ids=ids).SerializeToString()

    async def _check_size(self, token: str, data: bytes) -> None:
        """Raises RequestTooLarge unless the topic allows the size. The request's messages are not parsed."""
        topic = full_topic(parse(StringValue, data, may_be_large=True).value)  # The topic is the first field.
        if len(data) > (limit := await self._gateway.request_bytes_max(token, topic)):
            raise RequestTooLarge(f"a request may have at most {limit} bytes: split it")

    async def subscribe(self, _requests: object, context: Any) -> None:
        async with self._call("subscribe", context) as (token, _):
            await self._gateway.streams.run(SubscribeCall(self._gateway, context, token).run())

    async def read(self, data: bytes, context: Any) -> None:
        async with self._call("read", context) as (token, _):
            request = parse(pb.ReadRequest, data)
            await self._gateway.streams.run(self._read(token, request, Responses(self._gateway, context)))

    async def _read(self, token: str, request: pb.ReadRequest, responses: Responses) -> None:
        start = start_of(request.start or "earliest")
        async with self._gateway.reader(token, request.topic, start, follow=request.follow) as reader:
            await responses.send(pb.ReadResponse(position=position_text(offsets_of(reader))))
            while received := await reader.receive_batch(RECEIVED_MAX):
                end = offsets_of(reader)
                for part in parts_of(received):
                    position = position_before([message.id for message in received[part.stop :]], end)
                    await responses.send(pb.ReadResponse(messages=map(converted, received[part]), position=position))

    async def create_topic(self, data: bytes, context: Any) -> bytes:
        async with self._call("create_topic", context) as (token, _):
            request = parse(pb.CreateTopicRequest, data)
            ttl_s = request.ttl_seconds if request.HasField("ttl_seconds") else None
            retention_s = request.retention_seconds if request.HasField("retention_seconds") else None
            await self._gateway.management.create_topic(token, full_topic(request.topic), ttl_s, retention_s)
        return pb.CreateTopicResponse().SerializeToString()

    async def create_subscription(self, data: bytes, context: Any) -> bytes:
        async with self._call("create_subscription", context) as (token, _):
            request = parse(pb.CreateSubscriptionRequest, data)
            await self._gateway.management.create_subscription(_named(token, request), request.start or "unfinished")
        return pb.CreateSubscriptionResponse().SerializeToString()

    async def backlog(self, data: bytes, context: Any) -> bytes:
        async with self._call("backlog", context) as (token, _):
            counts = await self._gateway.management.counts(_named(token, parse(pb.GetBacklogRequest, data)))
        return pb.GetBacklogResponse(backlog=counts.backlog, scheduled=counts.scheduled).SerializeToString()

    async def purge(self, data: bytes, context: Any) -> bytes:
        async with self._call("purge", context) as (token, _):
            request = parse(pb.PurgeRequest, data)
            counts = await self._gateway.management.purge(_named(token, request), with_scheduled=request.scheduled)
        return pb.PurgeResponse(**counts._asdict()).SerializeToString()

    @asynccontextmanager
    async def _call(self, operation: str, context: Any) -> AsyncIterator[tuple[str, Mapping[str, str]]]:
        """Provides the caller's token and the call's metadata. Ends the call with the status of any error."""
        code = "ok"
        metadata = {name: value for name, value in context.invocation_metadata() if isinstance(value, str)}
        try:
            yield self._gateway.callers.token_of(metadata.get("authorization", "")), metadata
        except asyncio.CancelledError, grpc.aio.InternalError:
            code = "cancelled"  # gRPC raises InternalError when a response is written to a call that has ended.
            raise asyncio.CancelledError from None
        except Exception as error:
            status, message = for_caller(error, has_token="authorization" in metadata)
            code = status.code
            if status is INTERNAL:
                log.error("a gRPC call failed unexpectedly", exc_info=error)
            await context.abort(grpc.StatusCode[status.grpc], message, _trailers(error))
        finally:
            self._gateway.metrics.requests.labels("grpc", operation, code).inc()


def _named(token: str, request: pb.CreateSubscriptionRequest | pb.GetBacklogRequest | pb.PurgeRequest) -> Subscription:
    return Subscription(token, full_topic(request.topic), checked_name("subscription", request.subscription))


def _trailers(error: Exception) -> tuple[tuple[str, bytes], ...]:
    """Returns the outcomes of a partly stored request. They are bitmaps, because clients limit metadata to 8 KiB."""
    if not (outcomes := outcomes_of(error)):
        return ()
    bits = {kind: sum(1 << n for n, one in enumerate(outcomes) if one == kind) for kind in ("stored", "refused")}
    return tuple((f"magnetar-{kind}-bin", one.to_bytes(-(-len(outcomes) // 8), "little")) for kind, one in bits.items())
