"""Maintains the connection to one etcd endpoint and fails over to the next endpoint.

One task owns the connection. The task checks an endpoint (it must be an etcd member of the same cluster as before, and
have a leader), makes the connection available to calls, and repeats the check every `ping_s`. It disconnects when a
check or a call fails. Disconnecting closes the connection's streams, and the watches and leases that used those streams
reopen them on the next connection. Calls in flight get another `attempt_s` to receive their responses.

Looking up a host name can take longer than `attempt_s`, for example while the first name server is down. The task then
tries the next endpoint, but lets the lookup continue, and uses the first endpoint that it reaches.

A request that got no response may have been applied, so only requests that are safe to apply twice are retried.
"""

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc
import grpc.aio
import structlog

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends.etcd_codec import BadResponse, EtcdResponse, StoreIdentity, get_request, parse
from magnetar.metadata.backends.etcd_endpoints import EndpointChoice, has_host_name
from magnetar.metadata.backends.etcd_login import (
    HEADERS,
    PERMISSIONS_CHANGED,
    EtcdUser,
    Headers,
    Login,
    LoginRejected,
)
from magnetar.metadata.model.keyspace import CLUSTERS_PREFIX
from magnetar.metadata.store import LeaseExpired, MetadataError, MetadataUnavailable
from magnetar.rpc.channel import CONNECTION_OPTIONS, ChannelTls, Options, open_channel, other_protocol
from magnetar.runtime.tasks import TaskSet

RECEIVE_BYTES_MAX = 16 << 20
"""The maximum response size.

A response holds one key with its value, one page, or one watch fragment. Each of these is at most about 2 MiB, unless
values grow between two pages.
"""
SEND_BYTES_MAX = 4 << 20
REASON_CHARS_MAX = 200
CALL_S_MIN = 0.001
LOOKUP_S = 60.0
"""The time limit for looking up the host name of an endpoint."""

CHANNEL_OPTIONS: Options = (
    *CONNECTION_OPTIONS,
    ("grpc.max_receive_message_length", RECEIVE_BYTES_MAX),
    ("grpc.max_send_message_length", SEND_BYTES_MAX),
    ("grpc.service_config_disable_resolution", 1),
)

log = structlog.get_logger("magnetar.metadata.etcd_channel")
ResponseT = TypeVar("ResponseT", bound=EtcdResponse)


@dataclass(frozen=True, slots=True)
class Method[ResponseT: EtcdResponse]:
    path: str
    from_bytes: Callable[[bytes], ResponseT]


RANGE = Method("/etcdserverpb.KV/Range", pb.RangeResponse.FromString)
TXN = Method("/etcdserverpb.KV/Txn", pb.TxnResponse.FromString)
WATCH = Method("/etcdserverpb.Watch/Watch", pb.WatchResponse.FromString)
LEASE_GRANT = Method("/etcdserverpb.Lease/LeaseGrant", pb.LeaseGrantResponse.FromString)
LEASE_REVOKE = Method("/etcdserverpb.Lease/LeaseRevoke", pb.LeaseRevokeResponse.FromString)
LEASE_KEEP_ALIVE = Method("/etcdserverpb.Lease/LeaseKeepAlive", pb.LeaseKeepAliveResponse.FromString)
MEMBER_LIST = Method("/etcdserverpb.Cluster/MemberList", pb.MemberListResponse.FromString)
STATUS = Method("/etcdserverpb.Maintenance/Status", pb.StatusResponse.FromString)
AUTHENTICATE = Method("/etcdserverpb.Auth/Authenticate", pb.AuthenticateResponse.FromString)

LINEARIZABLE: frozenset[str] = frozenset({RANGE.path, TXN.path})
LEASE_NOT_FOUND = "lease not found"
NO_AUTHENTICATION = "authentication is not enabled"
STREAM_REFUSED = "RST_STREAM with error code 7"
"""Part of gRPC's error text for a call that exceeded the server's limit on concurrent streams."""
REFUSED_PAUSE_S = 0.02
REJECTION_CODES = (
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.PERMISSION_DENIED,
)


@dataclass(frozen=True, slots=True)
class Times:
    """Time limits, in seconds."""

    attempt_s: float = 2.0
    """The timeout for one endpoint to respond to a request that can be retried at another endpoint."""
    call_s: float = 5.0
    """The timeout for getting a connection. The same timeout then applies again to getting the response.

    A retryable request has this much time in total, for all of its attempts.
    """
    ping_s: float = 2.0
    """The interval between checks of the connected endpoint."""


class NoResponse(Exception):
    """The endpoint did not respond, for the reason in the message. `definite` means that waiting will not help."""

    def __init__(self, reason: str, code: grpc.StatusCode | None = None, *, definite: bool = False) -> None:
        super().__init__(reason)
        self.code = code
        self.definite = definite
        self.is_timeout = code is grpc.StatusCode.DEADLINE_EXCEEDED


class NoMetadataStore(MetadataError):
    """None of the configured endpoints can be used, and waiting will not change that."""


class Compacted(MetadataError):
    """The requested revision was compacted."""


class Exhausted(MetadataUnavailable):
    """The response is too large to receive, or etcd has no space or capacity for the request."""


class NotPermitted(MetadataUnavailable):
    """etcd's users or roles do not allow the request, and nothing was changed.

    The request is retried as if there had been no response, so that running servers do not fail. They wait until an
    operator has corrected the permissions.
    """


_CONNECTION_FAILURES = {
    "Connection refused": "connection refused: nothing listens there",
    "WRONG_VERSION_NUMBER": (
        "this port does not use TLS: specify the server's TLS port, or use etcd:// instead of etcds://"
    ),
    "CERTIFICATE_VERIFY_FAILED": (
        "the server's certificate is not from the authority in ca.crt of tls_dir, or has expired"
    ),
    "Hostname Verification Check failed": (
        "the server's certificate names other hosts: issue a certificate with --host for this address"
    ),
}
"""Maps fragments of gRPC's error text to an explanation and a remedy."""


def _release_call(error: BaseException) -> None:
    """Removes the traceback and the context of an error from gRPC, because they refer to the call.

    A call keeps its socket open for as long as it exists, even after the channel is closed. Errors often end up in
    reference cycles, and servers rarely run a full garbage collection.
    """
    error.__traceback__ = error.__context__ = None


def no_response_error(error: grpc.aio.AioRpcError) -> NoResponse:
    _release_call(error)
    code = error.code()
    text = " ".join((error.details() or code.name.lower()).split())
    details = text[:REASON_CHARS_MAX]
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return NoResponse("no response in time", code)
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return NoResponse(f"the server is not an etcd: {details}", code, definite=True)
    if spoken := other_protocol(error):
        return NoResponse(f"the server is not an etcd: it speaks {spoken} instead of gRPC", code, definite=True)
    for words, reason in _CONNECTION_FAILURES.items():
        if words in text:
            return NoResponse(reason, code)
    if "failed to connect" in text and "Socket closed" in text:
        return NoResponse(
            "the server closed the connection: if it expects TLS, use etcds:// and a certificate of its CA", code
        )
    return NoResponse(details, code)


def remedy_of(rejection: NoResponse) -> str:
    if "etcdserver" not in str(rejection):
        return ""
    if rejection.code is grpc.StatusCode.PERMISSION_DENIED:
        return "grant the etcd user (metadata_user, or the certificate's name) a role for the prefix /magnetar/: "
    if "authentication failed" in str(rejection):
        return "check metadata_user and the password in metadata_password_file: "
    if rejection.code is grpc.StatusCode.INVALID_ARGUMENT and "user name" not in str(rejection):
        return ""
    return (
        "etcd requires a user: set metadata_user and metadata_password_file, or use etcds:// and a certificate whose "
        "common name is a user of etcd: "
    )


class EtcdStream[ResponseT: EtcdResponse]:
    """A stream of requests and responses on a connection. Only one task at a time may use it."""

    def __init__(self, connection: Connection, method: Method[ResponseT], call: Any, headers: Headers) -> None:
        self._headers = headers
        self._connection = connection
        self._method = method
        self._call: Any | None = call

    def _open_call(self) -> Any:
        if self._call is None:
            raise NoResponse("the endpoint was disconnected")
        return self._call

    async def send(self, request: Any) -> None:
        """Sends a request. Raises NoResponse if the stream has ended."""
        cancels = _cancels()
        try:
            await self._open_call().write(request.SerializeToString())
        except grpc.aio.AioRpcError as error:
            raise no_response_error(error) from error
        except asyncio.InvalidStateError as error:
            _release_call(error)
            await self.receive()  # Raises the error that ended the stream.
        except asyncio.CancelledError as error:
            raise _closed_or(error, cancels) from None

    async def receive(self) -> ResponseT:
        """Returns the next response. Raises NoResponse if the stream has ended, or BadResponse if it is invalid."""
        cancels = _cancels()
        try:
            data = await self._open_call().read()
        except grpc.aio.AioRpcError as error:
            raise no_response_error(error) from error
        except asyncio.CancelledError as error:
            raise _closed_or(error, cancels) from None
        if data is grpc.aio.EOF:
            raise NoResponse("the server ended the stream")
        response = parse(data, self._method.from_bytes)
        self._connection.identity.check(response.header)
        return response

    async def log_in_after(self, error: Exception, timeout_s: float) -> bool:
        """Logs in if the stream failed for lack of a valid token. Returns whether a new stream has a new token."""
        with suppress(NoResponse, BadResponse):
            return await self._connection.log_in_after(error, self._headers, timeout_s)
        return False

    def close(self) -> None:
        if self._call is None:
            return
        # A call that is cancelled before gRPC's task for it has begun stays in a reference cycle. It would keep the
        # socket open, even after the channel is closed, until the next full garbage collection.
        asyncio.get_running_loop().call_soon(self._call.cancel)
        self._call = None  # A traceback can refer to this stream for a long time.
        self._connection.forget(self)


def _cancels() -> int:
    """Returns the number of pending cancellations of the current task."""
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


def _closed_or(cancelled: asyncio.CancelledError, cancels_before: int) -> BaseException:
    """Returns `cancelled` if the task was really cancelled, and NoResponse if the call was closed.

    gRPC raises CancelledError in both cases.
    """
    _release_call(cancelled)
    return cancelled if _cancels() > cancels_before else NoResponse("the endpoint was disconnected")


class Connection:
    """A gRPC channel to one endpoint. It cannot be used again after `disconnect`."""

    def __init__(
        self, index: int, endpoint: str, identity: StoreIdentity, tls: ChannelTls | None, login: Login
    ) -> None:
        self.index = index
        self.endpoint = endpoint
        self.identity = identity
        self.disconnected = asyncio.Event()
        self.served = 0
        """The number of responses to reads and transactions, which only a member with a leader can give."""
        self._channel = open_channel(endpoint, CHANNEL_OPTIONS, tls)
        self._login = login
        self._streams: set[EtcdStream[Any]] = set()
        self._calls: set[Any] = set()

    async def ask(self, method: Method[ResponseT], request: Any, timeout_s: float) -> ResponseT:
        """Sends a request and returns the response, logging in if needed. Raises NoResponse or BadResponse."""
        now = asyncio.get_running_loop().time
        deadline, headers = now() + timeout_s, self._login.headers
        try:
            return await self._send(method, request, timeout_s, headers)
        except NoResponse as error:
            if not await self.log_in_after(error, headers, deadline - now()):
                raise
        return await self._send(method, request, max(CALL_S_MIN, deadline - now()), self._login.headers)

    async def log_in_after(self, error: Exception, sent: Headers, timeout_s: float) -> bool:
        """Logs in if a request with these headers failed for lack of a valid token, and returns whether it did.

        Raises NoResponse or BadResponse.
        """
        if not self._login.may_help(str(error), sent):
            return False

        async def authenticate(request: pb.AuthenticateRequest) -> str:
            try:
                return (await self._send(AUTHENTICATE, request, max(CALL_S_MIN, timeout_s), HEADERS)).token
            except NoResponse as failure:
                if NO_AUTHENTICATION in str(failure):
                    return ""
                if failure.code in REJECTION_CODES:
                    raise LoginRejected(str(failure)) from failure
                raise

        try:
            async with asyncio.timeout(timeout_s):
                await self._login.renew(sent, authenticate)
        except LoginRejected as rejection:
            raise NoResponse(str(rejection), grpc.StatusCode.UNAUTHENTICATED) from rejection
        except TimeoutError:
            raise NoResponse("no response in time", grpc.StatusCode.DEADLINE_EXCEEDED) from None
        return True

    async def look_up(self) -> None:
        """Returns when the endpoint has responded or failed, so that later calls do not wait for a name server."""
        if has_host_name(self.endpoint):
            with suppress(NoResponse, BadResponse):
                await self._send(STATUS, pb.StatusRequest(), LOOKUP_S, self._login.headers)

    @property
    def is_established(self) -> bool:
        return bool(self._channel.get_state() is grpc.ChannelConnectivity.READY)

    async def _send(self, method: Method[ResponseT], request: Any, timeout_s: float, headers: Headers) -> ResponseT:
        call = self._channel.unary_unary(method.path)
        cancels = _cancels()
        try:
            data: bytes = await call(request.SerializeToString(), timeout=timeout_s, metadata=headers)
        except grpc.aio.AioRpcError as error:
            raise no_response_error(error) from error
        except grpc.aio.UsageError as error:
            raise NoResponse("the endpoint was disconnected") from error
        except asyncio.CancelledError as error:
            raise _closed_or(error, cancels) from None
        response = parse(data, method.from_bytes)
        self.identity.check(response.header)
        self.served += method.path in LINEARIZABLE
        return response

    def stream(self, method: Method[ResponseT]) -> EtcdStream[ResponseT]:
        """Opens a stream. Raises NoResponse if the connection is disconnected."""
        headers = self._login.headers
        try:
            call = self._channel.stream_stream(method.path)(metadata=headers)
        except grpc.aio.UsageError as error:
            raise NoResponse("the endpoint was disconnected") from error
        self._calls.add(call)
        call.add_done_callback(self._calls.discard)
        stream = EtcdStream(self, method, call, headers)
        self._streams.add(stream)
        return stream

    def forget(self, stream: EtcdStream[Any]) -> None:
        self._streams.discard(stream)

    def disconnect(self, grace_s: float) -> asyncio.Task[None]:
        """Closes the streams immediately, and ends each call when its response arrives or after `grace_s`."""
        self.disconnected.set()
        for stream in list(self._streams):
            stream.close()
        return asyncio.create_task(self._close(grace_s), name=f"metadata-close {self.endpoint}")

    async def _close(self, grace_s: float) -> None:
        await self._channel.close(grace_s)
        # gRPC reports the end of a call to the event loop that started the call, so that loop must still be running.
        await asyncio.gather(*(call.code() for call in self._calls))


class EtcdChannel:
    """Sends requests to whichever endpoint is currently connected.

    Args:
        tls: Returns the current certificate for each new connection. If None, connections use plaintext.
        known_key: A key that the etcd user may read if etcd has authentication enabled.
        user: The user as which to log in if etcd requires that.
    """

    def __init__(
        self,
        endpoints: tuple[str, ...],
        times: Times,
        *,
        rng: random.Random,
        clock: Callable[[], float],
        tls: Callable[[], ChannelTls] | None = None,
        known_key: str = CLUSTERS_PREFIX,
        user: EtcdUser | None = None,
    ) -> None:
        self._login = Login(user, clock)
        self.versions: dict[str, str] = {}
        """The version that each endpoint reported when it was last checked."""
        self.times = times
        self.clock = clock
        self.rng = rng
        self._tls = tls
        self._known_key = known_key
        self._identity = StoreIdentity()
        self._choice = EndpointChoice(endpoints, rng)
        self._reasons: dict[int, NoResponse] = {}
        self._connection: Connection | None = None
        self._changed = asyncio.Event()
        self._closing = TaskSet()
        self._closed = False
        self._logged_rejection = ""
        self._keeper = asyncio.create_task(self._run(), name="metadata-connection")

    @property
    def timeout_factor(self) -> int:
        return self._choice.timeout_factor(self.clock())

    @property
    def attempt_s(self) -> float:
        return self.times.attempt_s * self.timeout_factor

    # Calls.

    async def connected(self, timeout_s: float | None) -> Connection:
        """Waits for a connection. Raises MetadataUnavailable, and MetadataError after `close`."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    self.check_open()
                    if self._connection is not None:
                        return self._connection
                    await self._changed.wait()
        except TimeoutError:
            raise MetadataUnavailable(self.explain()) from None

    async def ask(self, method: Method[ResponseT], request: Any, *, repeatable: bool) -> ResponseT:
        """Sends the request and returns the response. See `ask_timed`."""
        return (await self.ask_timed(method, request, repeatable=repeatable))[0]

    async def ask_timed(self, method: Method[ResponseT], request: Any, *, repeatable: bool) -> tuple[ResponseT, float]:
        """Sends the request, and returns the response and the time at which the request was sent.

        A `repeatable` request is safe to apply twice. It is retried until its deadline, at another endpoint if
        possible.

        Raises:
            MetadataUnavailable: The outcome is unknown.
            LeaseExpired: The request refers to a lease that does not exist.
            MetadataError: etcd rejected the request.
        """
        deadline = self.clock() + self.times.call_s
        while True:
            connection = await self.connected(deadline - self.clock())
            sent_at, asked_at = self.clock(), self._identity.revision
            timeout_s = min(self.attempt_s, deadline - sent_at) if repeatable else self.times.call_s
            try:
                response = await connection.ask(method, request, max(CALL_S_MIN, timeout_s))
                if method.path in LINEARIZABLE:
                    self._identity.check_revision(response.header, asked_at)
                return response, sent_at
            except BadResponse as error:
                self.disconnect(connection, str(error))
                raise _unavailable(connection, error) from error
            except NoResponse as error:
                if PERMISSIONS_CHANGED in str(error) and self.clock() < deadline:
                    continue
                if STREAM_REFUSED in str(error):
                    # The server is busy but alive. Disconnecting would end the streams that renew the leases.
                    if not repeatable or self.clock() >= deadline:
                        raise _unavailable(connection, error) from error
                    await asyncio.sleep(REFUSED_PAUSE_S * (1 + self.rng.random()))
                    continue
                if error.is_timeout and timeout_s < self.attempt_s:
                    # The request had too little time left to prove anything. If it disconnected, the requests that
                    # wait for the next connection would run short of time too, and would end that one as well.
                    raise _unavailable(connection, error) from error
                self._classify(connection, error)
                if not repeatable or self.clock() >= deadline:
                    raise _unavailable(connection, error) from error

    def _classify(self, connection: Connection, error: NoResponse) -> None:
        """Raises the matching error for a definite response from etcd. Disconnects if the outcome is unknown."""
        reason = f"endpoint=`{connection.endpoint}` reason=`{error}`"
        if self._closed:
            raise MetadataUnavailable("the metadata store was closed before it responded") from error
        if error.code is grpc.StatusCode.NOT_FOUND and LEASE_NOT_FOUND in str(error):
            raise LeaseExpired(f"no such lease: {reason}") from error
        if error.code is grpc.StatusCode.OUT_OF_RANGE:
            raise Compacted(f"the requested revision was compacted: {reason}") from error
        if error.code is grpc.StatusCode.RESOURCE_EXHAUSTED:
            raise Exhausted(
                "the metadata store has no space left, or the request or its response is too large: see `etcdctl "
                f"alarm list`: {reason}"
            ) from error
        if error.code in REJECTION_CODES:
            remedy = remedy_of(error)
            message = f"etcd rejected the request: {remedy}{reason}"
            if not remedy:
                raise MetadataError(message) from error
            if message != self._logged_rejection:
                self._logged_rejection = message
                log.warning("the metadata store rejected a request: trying again", reason=message)
            raise NotPermitted(message) from error
        self.disconnect(connection, str(error), is_timeout=error.is_timeout)

    def disconnect(self, connection: Connection, reason: str, *, is_timeout: bool = False) -> None:
        """Disconnects, so that the next endpoint is tried. Does nothing if `connection` is no longer in use."""
        if connection is not self._connection:
            return
        if is_timeout:
            self._choice.was_slow(self.clock())
        log.warning("disconnecting from a metadata endpoint", endpoint=connection.endpoint, reason=reason)
        self._connection = None
        self._changed.clear()
        self._reasons[connection.index] = NoResponse(reason)
        self._choice.failed(connection.index, self.clock())
        self._close_connection(connection, self.times.attempt_s)

    def check_open(self) -> None:
        if self._closed:
            raise MetadataError("the metadata store is closed")

    @property
    def closed(self) -> bool:
        return self._closed

    def explain(self) -> str:
        """Returns one line that explains why there is no connection and how to fix it."""
        reasons = [str(self._reasons.get(i, "no response yet")) for i in range(len(self._choice.endpoints))]
        each = "; ".join(f"{e}: {reason}" for e, reason in zip(self._choice.endpoints, reasons, strict=True))
        tried = f"endpoints=`{each}`"
        if self.is_unusable():
            return f"no endpoint can serve as metadata store: check that these are its client addresses: {tried}"
        return (
            "the metadata store does not respond: check that it runs, that these are its client addresses and that "
            f"this machine can reach them: {tried}"
        )

    async def failing_endpoints(self) -> dict[str, str]:
        """Checks all endpoints except the connected one, and returns the reason for each that cannot be used."""

        async def reason(index: int) -> str:
            if self._connection is not None and self._connection.index == index:
                return ""
            connection = self._new_connection(index)
            try:
                await self._check(connection)
            except NoResponse as error:
                return str(error)
            finally:
                self._close_connection(connection, 0.0)
            return ""

        endpoints = self._choice.endpoints
        reasons = await asyncio.gather(*map(reason, range(len(endpoints))))
        return {endpoint: why for endpoint, why in zip(endpoints, reasons, strict=True) if why}

    def is_unusable(self) -> bool:
        """Returns whether every endpoint has been tried and none will become usable."""
        tried = [self._reasons.get(i) for i in range(len(self._choice.endpoints))]
        return self._connection is None and all(reason is not None and reason.definite for reason in tried)

    async def close(self) -> None:
        """Closes the streams and the connection. Requests in flight get no response."""
        self._closed = True
        self._keeper.cancel()
        await asyncio.gather(self._keeper, return_exceptions=True)
        if self._connection is not None:
            self._close_connection(self._connection, 0.0)
            self._connection = None
        self._changed.set()
        await asyncio.gather(*self._closing)

    # The task that owns the connection.

    async def _run(self) -> None:
        while True:
            connection = await self._connect()
            self._reasons.clear()
            self._choice.serves(connection.index, self.clock())
            self._connection = connection
            self._changed.set()
            log.info("connected to a metadata endpoint", endpoint=connection.endpoint)
            while not connection.disconnected.is_set():
                await self._ping(connection)

    async def _connect(self) -> Connection:
        """Tries the endpoints until one passes the check."""
        lookups: dict[Connection, asyncio.Task[None]] = {}
        try:
            while True:
                connection = await self._next_looked_up(lookups)
                try:
                    await self._check(connection)
                    del lookups[connection]
                    return connection
                except NoResponse as error:
                    self._failed(connection.index, error)
                    self._abandon(connection, lookups)
        finally:
            for connection in list(lookups):
                self._abandon(connection, lookups)

    async def _next_looked_up(self, lookups: dict[Connection, asyncio.Task[None]]) -> Connection:
        """Adds one endpoint after another to `lookups`, and returns the first connection whose lookup has ended."""
        while True:
            index, wait_s = self._choice.next(self.clock())
            await asyncio.sleep(wait_s)
            newest = next((one for one in lookups if one.index == index), None)
            # A slow lookup can end at the last moment of this attempt, and leave the endpoint no time to respond.
            was_looking_up = newest is not None and not newest.is_established
            if newest is None:
                newest = self._new_connection(index)
                lookups[newest] = asyncio.create_task(newest.look_up(), name=f"metadata-lookup {newest.endpoint}")
            await asyncio.wait(lookups.values(), timeout=self.attempt_s, return_when=asyncio.FIRST_COMPLETED)
            for connection, lookup in lookups.items():
                if lookup.done():
                    return connection
            self._choice.was_slow(self.clock())
            if newest.is_established and not was_looking_up:
                self._failed(index, NoResponse("no response in time"))
                self._abandon(newest, lookups)
            else:
                self._failed(index, NoResponse("no connection in time: check the name servers and the firewall"))

    @property
    def may_be_replaced(self) -> bool:
        """Whether a response has ever come from another store than the first one, or from an older state of it."""
        return self._identity.has_rejected

    def _new_connection(self, index: int) -> Connection:
        tls = None if self._tls is None else self._tls()
        return Connection(index, self._choice.endpoints[index], self._identity, tls, self._login)

    def _failed(self, index: int, reason: NoResponse) -> None:
        self._reasons[index] = reason
        self._choice.failed(index, self.clock())

    def _abandon(self, connection: Connection, lookups: dict[Connection, asyncio.Task[None]]) -> None:
        self._closing.track(lookups.pop(connection))  # Closing the connection ends the lookup.
        self._close_connection(connection, 0.0)

    async def _ping(self, connection: Connection) -> None:
        """Waits for `ping_s`, then disconnects unless the endpoint passes the check."""
        try:
            async with asyncio.timeout(self.times.ping_s):
                await connection.disconnected.wait()
        except TimeoutError:
            try:
                await self._check(connection)
            except NoResponse as error:
                self.disconnect(connection, str(error))

    async def _check(self, connection: Connection) -> None:
        """Checks the endpoint. Raises NoResponse if it cannot be used."""
        began_at = self.clock()
        try:
            try:
                status = await connection.ask(STATUS, pb.StatusRequest(), self.attempt_s)
            except NoResponse as error:
                if error.code is not grpc.StatusCode.PERMISSION_DENIED:
                    raise
                # With authentication enabled, some etcd releases allow Status only for root. A read also requires a
                # member with a leader, so it serves as the check.
                await connection.ask(RANGE, get_request(self._known_key), self.attempt_s)
                return
        except BadResponse as error:
            raise NoResponse(str(error), definite=True) from error
        except NoResponse as error:
            if error.code in REJECTION_CODES:
                raise NoResponse(f"{remedy_of(error)}{error}", error.code, definite=True) from error
            raise
        finally:
            if self.clock() - began_at > self.times.attempt_s / 2:
                self._choice.was_slow(self.clock())
        self.versions[connection.endpoint] = status.version
        if not status.leader:
            raise NoResponse(
                "the etcd member has no leader: a majority of the etcd members must run and reach each other"
            )
        if status.is_learner:
            raise NoResponse(
                "the etcd member is a learner, which serves no reads: use the addresses of voting members",
                definite=True,
            )

    def _close_connection(self, connection: Connection, grace_s: float) -> None:
        self._closing.track(connection.disconnect(grace_s))


def _unavailable(connection: Connection, reason: Exception) -> MetadataUnavailable:
    return MetadataUnavailable(
        "the metadata store did not respond: the request may or may not have been applied: "
        f"endpoint=`{connection.endpoint}` reason=`{reason}`"
    )
