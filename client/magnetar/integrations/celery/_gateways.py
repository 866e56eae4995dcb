"""Sends HTTP requests to whichever gateway responds. Every request that the transport sends is safe to repeat."""

import _socket
import json
import os
import random
import socket
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import cache
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from math import inf
from pathlib import Path
from time import monotonic, time
from typing import Any, NamedTuple
from urllib.parse import urlencode

from magnetar.integrations.celery._errors import GatewayUnavailable, Refused, unless_forbidden
from magnetar.integrations.celery._settings import SUBSCRIPTION, Settings
from magnetar.rpc.trust import trusting

RESPONSE_S = 35.0
"""How long a response may take. A gateway waits up to 30 seconds for its cluster."""

FAILOVER_S = 5.0
"""How long a sender waits for one gateway while another is left to try. A web request is often waiting for it."""

deadline: ContextVar[float | None] = ContextVar("magnetar deadline", default=None)
"""While a message is being sent, the monotonic time at which its requests must end. That can be infinite."""

_preferred: dict[object, int] = {}
"""For each list of gateways, the index of the one that this process tries first."""


class Request(NamedTuple):
    method: str
    path: str
    body: bytes | None = None
    headers: Mapping[str, str] | None = None
    timeout_s: float = RESPONSE_S


class Gateways:
    """A client that several threads may use, and that survives a fork.

    Its requests raise GatewayUnavailable after each gateway has failed once, or Refused.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._pid = os.getpid()
        self._idle: list[HTTPConnection] = []
        self._latest: socket.socket | None = None
        self._is_interrupted = False

    # --- operations ---

    def path(self, topic: str, operation: str, **query: object) -> str:
        return f"/v1/topics/{self.settings.namespace}/{topic}/{operation}?{urlencode(query)}"

    def queue_path(self, topic: str, operation: str, **query: object) -> str:
        return self.path(topic, f"subscriptions/{SUBSCRIPTION}/{operation}", **query)

    def get(self, path: str) -> Any:
        return json.loads(self.send(Request("GET", path)))

    def post(
        self, path: str, body: object = None, timeout_s: float = RESPONSE_S, headers: Mapping[str, str] | None = None
    ) -> Any:
        data = b"" if body is None else json.dumps(body).encode()
        return json.loads(self.send(Request("POST", path, data, headers, timeout_s)) or "null")

    def publish(self, topic: str, lines: Sequence[bytes], timeout_s: float = RESPONSE_S, due_s: float = 0.0) -> None:
        """Stores messages, each of which is given as an envelope in JSON. They are scheduled if `due_s` is given.

        Overdue messages are scheduled too, because only the schedule would recognize a repeat of an earlier attempt.
        """
        query = {"deliver_after": f"{max(due_s - time(), 0.001):.3f}"} if due_s else {}
        path = self.path(topic, "messages", envelope="true", **query)
        headers = {"content-type": "application/jsonl"}
        self.send(Request("POST", path, b"\n".join(lines), headers, timeout_s))

    def create(self, topic: str, **policy: object) -> bool:
        """Creates a topic. Returns False if the caller may not set the policy, and leaves that to the workers."""
        with unless_forbidden():
            self.post(self.path(topic, "create", **policy))
            return True
        self.post(self.path(topic, "create"))
        return False

    def backlog(self, topic: str) -> Any:
        """Returns the numbers of a queue's messages, or None if its topic or subscription does not exist."""
        try:
            return self.get(self.queue_path(topic, "backlog"))
        except Refused as error:
            if error.status != 404:
                raise
            return None

    def follow(self, topic: str, position: str) -> Iterator[tuple[str, Any]]:
        """Yields each message after a position, with the position after it. It ends only with an error."""
        connection, response, _ = self._exchange(Request("GET", self.path(topic, "events", start=position)), True)
        fields: dict[bytes, bytes] = {}
        with closing(connection), closing(response), suppress(OSError, HTTPException):
            while (line := response.readline()).endswith(b"\n"):
                if line != b"\n":
                    name, _, value = line[:-1].partition(b": ")
                    fields[name] = value
                    continue
                if b"data" in fields and b"event" not in fields:
                    yield fields[b"id"].decode(), json.loads(fields[b"data"])
                fields = {}
        raise GatewayUnavailable(f"the gateway has ended a stream of messages (topic=`{topic}`)")

    def interrupt(self) -> None:
        """Makes the gateway end the request that another thread is waiting for, and fails all later requests.

        Only the sending side is closed. A response that is in flight still arrives, so its messages can be released.
        """
        self._is_interrupted = True
        if self._latest is not None:
            plain: Any = getattr(self._latest, "fd", self._latest)  # eventlet wraps the socket.
            kind: Any = _socket.socket if isinstance(plain, _socket.socket) else socket.socket
            with suppress(OSError):
                kind.shutdown(plain, socket.SHUT_WR)  # A TLS socket's own method stops decrypting.

    def close(self) -> None:
        while (connection := self._take_idle()) is not None:
            connection.close()

    # --- connections ---

    def send(self, request: Request) -> bytes:
        connection, _, data = self._exchange(request, False)
        if connection.sock is not None:
            self._idle.append(connection)
        return data

    def _exchange(self, request: Request, is_stream: bool) -> tuple[HTTPConnection, HTTPResponse, bytes]:
        addresses, problem = self.settings.gateways, "the request was interrupted"
        headers = {**(request.headers or {}), **self._authorization()}
        index = _preferred.setdefault(addresses, random.SystemRandom().randrange(len(addresses)))
        idle, tries_left = self._take_idle(), len(addresses)
        while tries_left and not self._is_interrupted:
            connection = idle or self._connection(*addresses[index])
            try:
                response = self._start(connection, request, headers, self._end_of(request, tries_left))
                data = b"" if is_stream and response.status == 200 else response.read()
                if response.status >= 300:
                    raise _error_of(response.status, data)
                return connection, response, data
            except Refused:
                connection.close()
                raise
            except (OSError, HTTPException) as error:
                connection.close()
                problem = f"{error} (gateway=`{connection.host}:{connection.port}`)"
                # Gateways close idle connections, so only other failures say something about the gateway.
                has_failed = idle is None or isinstance(error, TimeoutError | GatewayUnavailable)
                if has_failed and (connection.host, connection.port) == addresses[index] and not self._is_interrupted:
                    tries_left -= 1
                    index = _preferred[addresses] = (index + 1) % len(addresses)
                idle = None
        if idle is not None:
            idle.close()
        raise GatewayUnavailable(f"no gateway has completed the request: {problem}")

    def _end_of(self, request: Request, tries_left: int) -> float:
        """Returns when to give up on a gateway. A sender leaves some of its time for each other gateway."""
        now_s, timeout_s = monotonic(), request.timeout_s
        if (deadline_s := deadline.get()) is not None:
            share_s, failover_s = (deadline_s - now_s) / tries_left, FAILOVER_S if tries_left > 1 else inf
            timeout_s = min(timeout_s, self.settings.publish_timeout_s, share_s, failover_s)
        return now_s + timeout_s

    def _start(
        self, connection: HTTPConnection, request: Request, headers: Mapping[str, str], end_s: float
    ) -> HTTPResponse:
        if connection.sock is None:
            connection.timeout = min(self.settings.connect_timeout_s, _time_until(end_s))
            connection.connect()
        connection.sock.settimeout(_time_until(end_s))
        self._latest = connection.sock
        if self._is_interrupted:
            raise ConnectionAbortedError("the request was interrupted")
        connection.request(request.method, request.path, request.body, headers)
        connection.sock.settimeout(_time_until(end_s))
        return connection.getresponse()

    def _take_idle(self) -> HTTPConnection | None:
        if self._pid != os.getpid():
            inherited, self._idle, self._pid = self._idle, [], os.getpid()
            for connection in inherited:
                connection.close()  # This sends nothing, so the parent can still use the connection.
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _connection(self, host: str, port: int) -> HTTPConnection:
        if self.settings.is_secure:
            return HTTPSConnection(host, port, context=_tls_context(self.settings.ca))
        return HTTPConnection(host, port)

    def _authorization(self) -> dict[str, str]:
        token, file = self.settings.token, self.settings.token_file
        try:
            token = token if file is None else Path(file).read_text().strip()
        except OSError as error:
            raise Refused(f"the token_file cannot be read: {error}", 401) from None
        if not (token.isascii() and token.isprintable()):
            raise Refused(
                "the token has invalid characters: use the text that `magnetar access token create` prints", 401
            )
        return {"authorization": f"Bearer {token}"} if token else {}


def _time_until(end_s: float) -> float:
    if (left_s := end_s - monotonic()) <= 0:
        raise TimeoutError("timed out")
    return left_s


@cache
def _tls_context(ca: str | None) -> ssl.SSLContext:
    try:
        return trusting(file=ca)
    except OSError as error:
        raise Refused(f"the CA certificate cannot be read: {error} (ca_certs=`{ca}`)") from None


def _error_of(status: int, data: bytes) -> Exception:
    try:
        error = json.loads(data)["error"]
        message = error["message"]
    except ValueError, LookupError, TypeError:
        error, message = {}, f"the server responded with the status {status}: check that the URL names a gateway"
        if status == 404:  # Some load balancers respond so while they have no gateway. It says nothing about a topic.
            return GatewayUnavailable(message)
    if status == 413 and not error:
        return Refused(
            "the task is too large for a proxy: raise its limit, such as nginx's client_max_body_size", status
        )
    if status == 413:
        cause, details = message.partition(": ")[0], "".join(message.partition(" (")[1:])
        return Refused(f"{cause}: set task_compression, or pass the task a reference to its data{details}", status)
    if error.get("code") == "tls_required":
        return Refused("the gateway requires TLS: begin the broker URL with magnetars://")
    if error.get("code") == "no_such_path":
        return Refused("the gateway is too old for Celery: upgrade it")
    # The primary of a replicated namespace may be changing.
    if status >= 500 or status in (408, 429) or error.get("code") == "not_primary":
        return GatewayUnavailable(message)
    return Refused(message, status, error.get("receipts", ()))
