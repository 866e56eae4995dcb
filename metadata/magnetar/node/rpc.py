"""Dispatches gRPC calls to handlers. Services are declared by their descriptors, and handlers take raw bytes.

`declarations.py` builds such handlers from typed ones. Others parse their requests with `parse`, so that an invalid
request is rejected with the reason MALFORMED. Handlers raise `RpcError` for every rejection. Only this module
translates that exception: to trailing metadata for calls with a single response, and to an error frame for streams
whose response has an `error` field.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol, TypeAlias

import grpc
import grpc.aio
import structlog
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from magnetar.node.authorization import (
    ANONYMOUS,
    OF_RESOURCES,
    Administered,
    Authorize,
    Authorizer,
    Caller,
    Decided,
    PortKind,
    Resource,
    Rule,
    bearer_token,
    is_offered,
    principal_of_certificate,
    requirement,
    undeclared,
)
from magnetar.rpc.addressing import identity_metadata, target_of
from magnetar.rpc.channel import error_metadata
from magnetar.rpc.message_sizes import ORDINARY_FRAME_BYTES
from magnetar.v1 import common_pb2

_STATUS: Mapping[int, grpc.StatusCode] = {
    common_pb2.ERROR_REASON_MALFORMED: grpc.StatusCode.INVALID_ARGUMENT,
    common_pb2.ERROR_REASON_INVALID_ARGUMENT: grpc.StatusCode.INVALID_ARGUMENT,
    common_pb2.ERROR_REASON_MESSAGE_TOO_LARGE: grpc.StatusCode.INVALID_ARGUMENT,
    common_pb2.ERROR_REASON_TOPIC_NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    common_pb2.ERROR_REASON_LEDGER_NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    common_pb2.ERROR_REASON_ALREADY_EXISTS: grpc.StatusCode.ALREADY_EXISTS,
    common_pb2.ERROR_REASON_NOT_AUTHORIZED: grpc.StatusCode.PERMISSION_DENIED,
    common_pb2.ERROR_REASON_UNAUTHENTICATED: grpc.StatusCode.UNAUTHENTICATED,
    common_pb2.ERROR_REASON_UNAVAILABLE: grpc.StatusCode.UNAVAILABLE,
    common_pb2.ERROR_REASON_OFFSET_TRIMMED: grpc.StatusCode.OUT_OF_RANGE,
    common_pb2.ERROR_REASON_INTERNAL: grpc.StatusCode.INTERNAL,
}

_UNCHANGED = frozenset(
    {
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.ALREADY_EXISTS,
        grpc.StatusCode.PERMISSION_DENIED,
    }
)
"""The statuses of requests that were rejected before they changed anything."""

_OF_THE_ROUTE = frozenset({common_pb2.ERROR_REASON_WRONG_SERVER, common_pb2.ERROR_REASON_RELAY_FAILED})
"""The reasons that never go into a frame, because the caller's transport acts on them, and it does not parse frames."""

log = structlog.get_logger("magnetar.rpc")

ABORT_BYTES_MAX = 1500
"""The maximum size of an error message. It is also encoded in the metadata, which clients limit to 8 KiB."""
WITH_BATCHES = frozenset({"ProduceRequest", "AddEntriesRequest", "ReplicateRequest"})
"""The only requests that may be as large as a large message. Parsing any other one would block the server for long."""
BATCHES_REQUEST_S = 300.0
"""Replaces REQUEST_S for such a request, which may come from another region."""
REQUEST_S = 60.0
"""The time that a caller has to send its request, or the hello frame of a stream."""
GONE = (grpc.RpcError, grpc.aio.UsageError, grpc.aio.InternalError, grpc.aio.AbortError, asyncio.InvalidStateError)
"""Raised by reads and writes when the client has ended the call, or its connection is lost."""

GrpcContext: TypeAlias = grpc.aio.ServicerContext


class RpcError(Exception):
    """A rejected request. The reason determines what the client does; the message is for people."""

    def __init__(
        self, reason: common_pb2.ErrorReason, message: str, *, owner: str = "", retry_after_ms: int = 0
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message
        self.owner = owner
        self.retry_after_ms = retry_after_ms

    def to_error(self) -> common_pb2.Error:
        return common_pb2.Error(
            reason=self.reason, message=self.message, owner=self.owner, retry_after_ms=self.retry_after_ms
        )


class RpcStatusError(Exception):
    """A rejection in another protocol, carrying only that protocol's status and text."""

    def __init__(self, status: grpc.StatusCode, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


class ListenError(Exception):
    """The server cannot listen on the address. The message gives the cause and the remedy."""


def malformed(message: str) -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_MALFORMED, message)


def invalid_argument(message: str) -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_INVALID_ARGUMENT, message)


def unavailable(message: str, *, retry_after_ms: int = 0) -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_UNAVAILABLE, message, retry_after_ms=retry_after_ms)


def parse[MessageT: Message](message_class: type[MessageT], data: bytes) -> MessageT:
    """Parses the message. Raises RpcError with the reason MALFORMED if it is invalid."""
    if len(data) > ORDINARY_FRAME_BYTES and (name := message_class.DESCRIPTOR.name) not in WITH_BATCHES:
        raise malformed(f"the {name} is too large (length=`{len(data)}` max=`{ORDINARY_FRAME_BYTES}`)")
    message = message_class()
    try:
        message.ParseFromString(data)
    except DecodeError:
        raise malformed(f"the request is not a valid {message_class.DESCRIPTOR.name} (length=`{len(data)}`)") from None
    return message


@dataclass(slots=True)
class FrameCounts:
    """The number of frames on all streams of this process."""

    received: int = 0
    sent: int = 0


frames = FrameCounts()


AddressFor = Callable[[str], str]
"""Maps a server's registered address to the address that callers of a port can use, or to "" if there is none."""


def as_registered(address: str) -> str:
    """Returns the address unchanged, for callers of the plaintext port."""
    return address


def redirected(refused: RpcError, address_for: AddressFor) -> RpcError:
    """Returns the error with the owner's address translated for callers of another port.

    The error is copied, because the same error may be sent to several callers on different ports.
    """
    owner = address_for(refused.owner) if refused.owner else ""
    if owner == refused.owner:
        return refused
    message = refused.message.replace(refused.owner, owner or "unknown")
    return RpcError(refused.reason, message, owner=owner, retry_after_ms=refused.retry_after_ms)


class Context:
    """What a handler knows about its call: who makes it, what that caller may do, and which addresses it can use."""

    def __init__(
        self,
        caller: Caller,
        authorize: Authorize | None,
        address_for: AddressFor = as_registered,
        decided: Decided | None = None,
        administered: Administered | None = None,
    ) -> None:
        self.caller = caller
        self.address_for = address_for
        self._authorize = authorize
        self._decided = decided
        self._administered = administered

    def for_method(self, method: str) -> Context:
        """Returns the context in which the same caller calls another method."""
        caller = replace(self.caller, method=method)
        return Context(caller, self._authorize, self.address_for, self._decided, self._administered)

    def audit(self, request: Message | Mapping[str, Any], error: str = "") -> None:
        """Records in the audit log that the caller has made this administrative change, or may have before `error`."""
        if self._administered is not None:
            self._administered(self.caller, request, error)

    @contextmanager
    def auditing(
        self,
        request: Message | Mapping[str, Any],
        *rejections: type[Exception],
        only_if: Callable[[], bool] = lambda: True,
    ) -> Iterator[None]:
        """Audits the change that the block makes, even if the block fails or is cancelled after it was stored.

        Args:
            rejections: Further errors that are raised only before anything has changed.
            only_if: Called after the block. Returns False if the block is known to have changed nothing.
        """
        try:
            yield
        except rejections:
            raise
        except (Exception, asyncio.CancelledError) as error:
            if only_if() and not (isinstance(error, RpcError) and _STATUS.get(error.reason) in _UNCHANGED):
                self.audit(request, str(error) or "the request was cancelled or timed out")
            raise
        if only_if():
            self.audit(request)

    def for_caller(self, refused: RpcError) -> RpcError:
        """Returns the error with the owner's address translated for the kind of port that this caller used."""
        return redirected(refused, self.address_for)

    def check(self, rule: Rule, resource: Resource | None) -> None:
        """Raises RpcError with the reason NOT_AUTHORIZED unless the caller has the permission."""
        if self._authorize is None:
            return
        problem = self._authorize(self.caller, rule, resource)
        if self._decided is not None:
            self._decided(self.caller, rule, resource, problem)
        if problem is not None:
            raise RpcError(common_pb2.ERROR_REASON_NOT_AUTHORIZED, problem)

    def allows(self, rule: Rule, resource: Resource) -> bool:
        """Returns whether the caller has the permission. Used to filter lists to what the caller may see."""
        return self._authorize is None or self._authorize(self.caller, rule, resource) is None


class ServerStream(Context):
    """A call with a stream of responses, with raw bytes in both directions. One task reads and one task writes.

    Attributes:
        needs: The permission that the call as a whole requires, as far as it is known.
        on_permissions_changed: Set by a handler that opens several producers or consumers on the stream and ends each
            of them separately.
    """

    def __init__(
        self,
        context: GrpcContext,
        caller: Caller,
        authorize: Authorize | None,
        address_for: AddressFor = as_registered,
        decided: Decided | None = None,
        administered: Administered | None = None,
    ) -> None:
        super().__init__(caller, authorize, address_for, decided, administered)
        self.context = context
        self.peer = caller.peer
        self.needs: tuple[Rule, Resource | None] = Rule.ANYONE, None
        self.on_permissions_changed: Callable[[], None] | None = None
        self.relay_to = ""
        """The address of the server that handles the call, unless this server does."""
        self.cluster_id = ""
        """The instance id of this cluster, if the caller checks who answers."""
        self.awaits_hello = False
        """Whether the next request is a hello frame, which has a deadline."""
        self._task = asyncio.current_task()
        self._writer: asyncio.Task[Any] | None = None
        self._end: tuple[common_pb2.ErrorReason, str] | None = None

    async def read(self) -> bytes | None:
        """Returns the next request, or None after the last request."""
        if self.awaits_hello:
            self.awaits_hello = False
            data = await _read_in_time(self.context)
        else:
            data = await self.context.read()
        if data is grpc.aio.EOF:
            return None
        frames.received += 1
        return bytes(data)

    async def write(self, data: bytes) -> None:
        frames.sent += 1
        writer = self._writer = asyncio.current_task()
        try:
            await self.context.write(data)
        finally:
            self._writer = None
        if self._end is not None and writer is self._task:
            self._raise_end()

    def end(self, why: str) -> None:
        """Ends the stream with the reason UNAUTHENTICATED. The handler stops as if the connection were lost."""
        self._end_with(common_pb2.ERROR_REASON_UNAUTHENTICATED, why)

    def start_over(self, why: str) -> None:
        """Ends the stream with an error that makes the client reconnect."""
        self._end_with(common_pb2.ERROR_REASON_UNAVAILABLE, why)

    def check_permissions(self) -> None:
        """Rechecks the caller's permissions, which may have changed, and ends whatever is no longer allowed."""
        if self.on_permissions_changed is not None:
            self.on_permissions_changed()
        elif self.needs[0] is not Rule.ANYONE:
            try:
                self.check(*self.needs)
            except RpcError as refused:
                self._end_with(refused.reason, refused.message)

    def _end_with(self, reason: common_pb2.ErrorReason, message: str) -> None:
        """Ends the stream once the handler's pending write finishes.

        The write is not cancelled, because gRPC would then be unable to send the reason.
        """
        if self._task is None or self._end is not None:
            return
        self._end = reason, message
        if self._writer is not self._task:
            self._task.cancel()

    def check_cancelled(self) -> None:
        """Raises RpcError if the handler was cancelled only because the server ended the stream."""
        if self._end is not None and self._task is not None and self._task.uncancel() == 0:
            self._raise_end()

    def _raise_end(self) -> None:
        assert self._end is not None
        (reason, message), self._end = self._end, None
        raise RpcError(reason, message)


UnaryHandler = Callable[[bytes, Context], Awaitable[bytes]]
StreamHandler = Callable[[ServerStream], Awaitable[None]]
ServerStreamHandler = Callable[[bytes, ServerStream], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Service:
    """A service with its handlers and their access rules.

    gRPC rejects a method without a handler as UNIMPLEMENTED. The method's descriptor determines the handler's
    signature:

    - Unary: `async (request, context) -> bytes`
    - Bidirectional streaming: `async (stream) -> None`
    - Server streaming: `async (request, stream) -> None`
    """

    descriptor: ServiceDescriptor
    methods: Mapping[str, Any]
    rules: Mapping[str, Rule]

    def __post_init__(self) -> None:
        missing = undeclared(self.methods, self.rules)
        assert not missing, f"declare who may call these methods of {self.descriptor.name}: {', '.join(missing)}"


class Server(Protocol):
    """A listening server, with any transport."""

    @property
    def port(self) -> int: ...

    async def stop(self, grace_s: float) -> None: ...


Serve = Callable[..., Awaitable[Server]]
"""Starts a server for services on an address.

This is either `serve` or a simulated network, which uses only the first two arguments.
"""


class Targets(Protocol):
    """Handles the calls that name the server for which they are meant."""

    @property
    def relay(self) -> Relaying: ...

    def identity(self, port: PortKind) -> common_pb2.BrokerIdentity: ...

    def check(self, target: common_pb2.CallTarget) -> str:
        """Returns the address to which the call asks to be relayed, or "" if the call is meant for this server.

        Raises RpcError(WRONG_SERVER) if neither applies.
        """


class Relaying(Protocol):
    """Passes the calls of authorized callers on to `ServerStream.relay_to`. Each method raises RpcError."""

    def admit(self, method: str, stream: ServerStream) -> None: ...

    async def call(self, method: str, request: bytes, stream: ServerStream) -> bytes: ...

    async def stream(self, method: str, stream: ServerStream) -> None: ...


def generic_handler(
    service: Service,
    authorizer: Authorizer | None = None,
    port: PortKind = PortKind.PLAIN,
    address_for: AddressFor = as_registered,
    targets: Targets | None = None,
) -> grpc.GenericRpcHandler:
    """Wraps the service's handlers for gRPC and translates their errors.

    All methods are registered as taking a request stream, because gRPC would read a unary request before calling the
    handler. This way the caller is identified first, and data from an unauthorized caller is never read. Clients see no
    difference.
    """
    handlers = {}
    for method in service.descriptor.methods:
        handler = service.methods.get(method.name)
        rule = service.rules.get(method.name)
        if handler is None or rule is None or not is_offered(rule, port):
            continue
        entrance = Entrance(method, rule, authorizer, port, address_for, targets)
        if method.client_streaming:
            handlers[method.name] = grpc.stream_stream_rpc_method_handler(_streaming(entrance, handler))
        elif method.server_streaming:
            handlers[method.name] = grpc.stream_stream_rpc_method_handler(_server_streaming(entrance, handler))
        else:
            handlers[method.name] = grpc.stream_unary_rpc_method_handler(_unary(entrance, handler))
    return grpc.method_handlers_generic_handler(service.descriptor.full_name, handlers)


@dataclass(frozen=True, slots=True)
class Entrance:
    """Admits calls to one method on one port. Without an authorizer, callers are anonymous and unrestricted."""

    method: MethodDescriptor
    rule: Rule
    authorizer: Authorizer | None
    port: PortKind
    address_for: AddressFor
    targets: Targets | None = None

    async def enter(self, context: GrpcContext) -> ServerStream:
        """Checks the call's target and authorizes the caller before any of the request is read. Raises RpcError."""
        if self.targets is None or (target := target_of(context.invocation_metadata())) is None:
            return await self._authorized(context)
        # The target comes first. Another cluster would reject the token, and a client does not retry that error.
        relay_to = self.targets.check(target)
        stream = await self._authorized(context)
        if self.rule is not Rule.ANYONE or stream.allows(Rule.DESCRIBE, Resource()):
            identity = self.targets.identity(self.port)
            stream.cluster_id = identity.cluster_id
            context.set_trailing_metadata(identity_metadata(identity))
        if relay_to:
            stream.relay_to = relay_to
            self.targets.relay.admit(self._path, stream)
        return stream

    @property
    def _path(self) -> str:
        return f"/{self.method.containing_service.full_name}/{self.method.name}"

    async def _authorized(self, context: GrpcContext) -> ServerStream:
        caller = Caller(ANONYMOUS, context.peer(), self.port, self.method.name)
        if self.authorizer is None:
            return ServerStream(context, caller, None, self.address_for)
        caller = await _identified(caller, self.authorizer, context)
        checks = self.authorizer
        stream = ServerStream(context, caller, checks.authorize, self.address_for, checks.decided, checks.administered)
        if self.rule is not Rule.ANYONE and not self._may_be_forwarded(caller):
            # Without a resource, the check admits any broker, which may be forwarding a client's call. Brokers never
            # forward a call with a request stream, so such a call is checked with an empty resource instead.
            stream.needs = self.rule, Resource() if self.method.client_streaming else None
            stream.check(*stream.needs)
        return stream

    async def respond(self, stream: ServerStream, handler: UnaryHandler) -> bytes:
        """Runs the handler of a unary call. Raises RpcError."""
        if stream.relay_to and self.targets is not None:
            return await self.targets.relay.call(self._path, await self.only_request(stream), stream)
        return await handler(await self.only_request(stream), stream)

    async def handle(self, stream: ServerStream, handler: StreamHandler) -> None:
        """Runs the handler of a stream. Raises RpcError if the server ends the stream."""
        if stream.relay_to and self.targets is not None:
            handler = partial(self.targets.relay.stream, self._path)
        stream.awaits_hello = "hello" in self.method.input_type.fields_by_name
        if self.authorizer is None:
            await handler(stream)
            return
        self.authorizer.streams.add(stream)
        try:
            await handler(stream)
        except asyncio.CancelledError:
            stream.check_cancelled()
            raise
        finally:
            self.authorizer.streams.discard(stream)

    async def only_request(self, stream: ServerStream) -> bytes:
        """Reads and authorizes the request of a method that takes a single request. Raises RpcError."""
        data = await _read_in_time(stream.context, has_batches=self.method.input_type.name in WITH_BATCHES)
        if data is grpc.aio.EOF:
            raise malformed(f"the call has no {self.method.input_type.name}")
        if self.authorizer is not None and (self.rule in OF_RESOURCES or self._is_forwardable):
            request = parse(GetMessageClass(self.method.input_type), data)
            if (
                self.rule in OF_RESOURCES
                or getattr(request, "passed_on", False)
                or self._may_be_forwarded(stream.caller)
            ):
                stream.needs = requirement(self.rule, request)
                stream.check(*stream.needs)
        return bytes(data)

    @property
    def _is_forwardable(self) -> bool:
        return self.rule is not Rule.BROKERS and "passed_on" in self.method.input_type.fields_by_name

    def _may_be_forwarded(self, caller: Caller) -> bool:
        """Returns whether a broker may be forwarding a client's call, which only the request shows."""
        return caller.port is PortKind.SERVERS and caller.principal == "broker" and self._is_forwardable


async def _read_in_time(context: GrpcContext, *, has_batches: bool = False) -> Any:
    """Reads the first request of a call. Without a deadline, an unfinished request would hold its memory forever."""
    timeout_s = BATCHES_REQUEST_S if has_batches else REQUEST_S
    try:
        async with asyncio.timeout(timeout_s):
            return await context.read()
    except TimeoutError:
        raise unavailable(
            f"the request did not arrive within {timeout_s:g} s: check the network and try again"
        ) from None


async def _identified(caller: Caller, authorizer: Authorizer, context: GrpcContext) -> Caller:
    if caller.port is PortKind.SERVERS:
        uris = context.auth_context().get("peer_spiffe_id", [])
        principal = principal_of_certificate(uris[0].decode() if uris else "", authorizer.cluster)
        if not principal:
            raise RpcError(
                common_pb2.ERROR_REASON_UNAUTHENTICATED,
                f"the certificate names no server or operator of this cluster: cluster=`{authorizer.cluster}`",
            )
        return _still_trusted(replace(caller, principal=principal, certificates=_chain_of(context)), authorizer)
    authorizer.check_current()
    if caller.port is PortKind.CERTIFICATES:
        caller = _still_trusted(authorizer.certified(caller, _chain_of(context)), authorizer)
    token = bearer_token(context.invocation_metadata() or ())
    return await authorizer.authenticate(token, caller) if token else caller


def _chain_of(context: GrpcContext) -> bytes:
    handshake = context.auth_context()
    return b"".join([*handshake.get("x509_pem_cert", ()), *handshake.get("x509_pem_cert_chain", ())])


def _still_trusted(caller: Caller, authorizer: Authorizer) -> Caller:
    if problem := authorizer.certificate_problem(caller):
        raise unavailable(problem)  # The caller may already have a newer certificate for its next connection.
    return caller


def _unary(entrance: Entrance, handler: UnaryHandler) -> Callable[[Any, GrpcContext], Awaitable[bytes]]:
    async def run_handler(context: GrpcContext) -> bytes:
        return await entrance.respond(await entrance.enter(context), handler)

    # gRPC keeps an aborted call, this stack frame and the error in a reference cycle until the cycle collector runs.
    # Keep the request and the stack frames that parsed it out of that cycle, so that their memory is freed immediately.
    async def call(_requests: Any, context: GrpcContext) -> bytes:
        try:
            return await run_handler(context)
        except Exception as error:
            rejection = _to_client(entrance, error)
        await _abort(context, rejection)
        raise AssertionError("abort always raises")

    return call


def _streaming(entrance: Entrance, handler: StreamHandler) -> Callable[[Any, GrpcContext], Awaitable[None]]:
    async def call(_requests: Any, context: GrpcContext) -> None:
        try:
            await entrance.handle(await entrance.enter(context), handler)
            return
        except Exception as error:
            rejection = _to_client(entrance, error)
        await _end_stream(entrance.method, context, rejection)

    return call


def _server_streaming(
    entrance: Entrance, handler: ServerStreamHandler
) -> Callable[[Any, GrpcContext], Awaitable[None]]:
    async def respond(stream: ServerStream) -> None:
        await handler(await entrance.only_request(stream), stream)

    return _streaming(entrance, respond)


def _to_client(entrance: Entrance, error: Exception) -> common_pb2.Error | RpcStatusError | None:
    """Returns the error to send to the client, or None if the client has ended the call."""
    if isinstance(error, RpcStatusError):
        return RpcStatusError(error.status, error.message)  # A copy, without the original's traceback.
    if isinstance(error, RpcError):
        return redirected(error, entrance.address_for).to_error()
    if isinstance(error, GONE):
        return None
    log.error("call failed", method=entrance.method.full_name, exc_info=error)
    return common_pb2.Error(
        reason=common_pb2.ERROR_REASON_INTERNAL, message="internal error: the server's log has the details"
    )


async def _end_stream(
    method: MethodDescriptor, context: GrpcContext, response: common_pb2.Error | RpcStatusError | None
) -> None:
    if response is None or context.done():
        return
    has_field = "error" in method.output_type.fields_by_name
    if has_field and isinstance(response, common_pb2.Error) and response.reason not in _OF_THE_ROUTE:
        frame: Any = GetMessageClass(method.output_type)()
        frame.error.CopyFrom(response)
        try:
            await context.write(frame.SerializeToString())
        except GONE:
            return
    else:
        await _abort(context, response)


async def _abort(context: GrpcContext, response: common_pb2.Error | RpcStatusError | None) -> None:
    if response is None:
        await context.abort(grpc.StatusCode.CANCELLED, "the client ended the call")
        return
    if isinstance(response, RpcStatusError):
        await context.abort(response.status, response.message)
        return
    status = _STATUS.get(response.reason, grpc.StatusCode.FAILED_PRECONDITION)
    text = response.message.encode()
    if len(text) > ABORT_BYTES_MAX:
        response.message = f"{text[:ABORT_BYTES_MAX].decode(errors='ignore')} ..."
    metadata = (*(context.trailing_metadata() or ()), *error_metadata(response))
    await context.abort(status, response.message, trailing_metadata=metadata)
