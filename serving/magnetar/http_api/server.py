"""The HTTP port of a broker: the schema registry, Pulsar's HTTP API, /metrics and the probes.

The port has its own thread and event loop, so that the probes respond while the broker's loop is busy. Only the
handlers of the two APIs run in the broker's loop.
"""

import asyncio
import ipaddress
import socket
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias
from urllib.parse import unquote

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from magnetar.http_api import pulsar
from magnetar.http_api.formats import HttpRequest, error_body
from magnetar.http_api.routes import ROUTES, Handler
from magnetar.node.telemetry import NO_WEB_PAGES, HttpServer
from magnetar.rpc.http_listener import HttpListener, is_local_host
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.schema_text import SCHEMA_BYTES_MAX

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker

CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"
BODY_BYTES_MAX = 4 * SCHEMA_BYTES_MAX
"""The maximum size of a request body. It exceeds the schema limit because a JSON string escapes many characters."""
BODIES_BYTES_MAX = 32 * BODY_BYTES_MAX
"""The limit for the bodies of all requests in flight. One host may use a quarter of it."""
RESPONSE_S = 30.0

Respond: TypeAlias = Callable[[Handler, HttpRequest], Coroutine[Any, Any, tuple[int, bytes]]]
Work: TypeAlias = Callable[[Request, HttpRequest], Coroutine[Any, Any, Response]]


class BrokerHttpServer:
    """Serves a listening socket from a new thread. Create it in the broker's event loop."""

    def __init__(
        self, listener: socket.socket, probes: HttpServer, respond: Respond, broker: Callable[[], Broker | None]
    ) -> None:
        self._listener = listener
        self._probes = probes
        self._respond = respond
        self._broker_loop = asyncio.get_running_loop()
        self._is_loopback = ipaddress.ip_address(listener.getsockname()[0]).is_loopback
        self._body_bytes: dict[str, int] = {}
        """The size of the bodies in flight, by host."""
        routes = [Route(path, self._of_registry(handler), methods=[method]) for method, path, handler in ROUTES]
        of_pulsar = self._endpoint(
            lambda received, request: pulsar.respond(broker(), received, request),
            lambda code, message: pulsar.refusal(code.status, message),
        )
        routes += [Route(path, of_pulsar, methods=pulsar.METHODS) for path in pulsar.PATHS]
        routes += [Route(path, self._probe) for path in ("/metrics", "/livez", "/readyz")]
        self._app = Starlette(routes=routes, exception_handlers={HTTPException: _no_route})
        self._stopping: Future[None] = Future()
        self._thread = threading.Thread(target=self._run, name="http", daemon=True)
        self._thread.start()

    async def stop(self) -> None:
        if not self._stopping.done():
            self._stopping.set_result(None)
        await asyncio.to_thread(self._thread.join)

    def _run(self) -> None:
        with self._listener, asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        serving = asyncio.create_task(HttpListener(self._route, self._probes.tls).serve(self._listener))
        await asyncio.wrap_future(self._stopping)
        serving.cancel()

    async def _route(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Routes by the undecoded path, because a subject may contain encoded slashes."""
        scope["path"] = "/" + "/".join(filter(None, scope["raw_path"].decode().split("/")))
        await self._app(scope, receive, send)

    async def _probe(self, request: Request) -> Response:
        respond = partial(
            self._probes.respond,
            request.scope["path"],
            purpose=request.query_params.get("for", ""),
            is_encrypted=request.scope["scheme"] == "https",
            authorization=request.headers.get("authorization", ""),
            has_origin="origin" in request.headers,
        )
        is_slow = request.scope["path"] == "/metrics"
        status, content_type, body = await asyncio.to_thread(respond) if is_slow else respond()
        return Response(body, status, {"content-type": content_type})

    def _of_registry(self, handler: Handler) -> Callable[[Request], Awaitable[Response]]:
        async def work(_received: Request, request: HttpRequest) -> Response:
            status, data = await self._respond(handler, request)
            return Response(data, status, media_type=CONTENT_TYPE)

        return self._endpoint(work, _error)

    def _endpoint(
        self, work: Work, refuse: Callable[[RegistryCode, str], Response]
    ) -> Callable[[Request], Awaitable[Response]]:
        """Returns an endpoint that checks and reads a request, and then runs `work` in the broker's loop."""

        async def endpoint(request: Request) -> Response:
            host, body = request.client.host if request.client else "", bytearray()
            try:
                self._check_host(request)
                await self._read_body(request, host, body)
                call = work(request, _converted(request, bytes(body)))
                async with asyncio.timeout(RESPONSE_S):
                    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, self._broker_loop))
            except SchemaProblem as problem:
                return refuse(problem.code, problem.message)
            except TimeoutError, ClientDisconnect:
                return refuse(RegistryCode.NOT_READY, "the request timed out: try again")
            finally:
                if remaining := self._body_bytes.pop(host, 0) - len(body):
                    self._body_bytes[host] = remaining

        return endpoint

    def _check_host(self, request: Request) -> None:
        """Rejects the requests of web pages, which can reach the port through their own domain name (DNS rebinding).

        The port serves no page, so every Origin is foreign. Browsers omit that header from some GET requests, so the
        Host of plaintext requests to a loopback port is checked too. TLS already prevents the attack, and on other
        interfaces the broker cannot know which host names are legitimate.
        """
        if "origin" in request.headers:
            raise SchemaProblem(RegistryCode.FROM_WEB_PAGE, NO_WEB_PAGES)
        if (
            self._is_loopback
            and request.scope["scheme"] == "http"
            and not is_local_host(request.headers.get("host", ""))
        ):
            raise SchemaProblem(
                RegistryCode.WRONG_HOST, "the Host header names another host: use localhost or an IP address"
            )

    async def _read_body(self, request: Request, host: str, body: bytearray) -> None:
        problem = None
        # Many clients read the response only after they have sent everything, so a rejected body is read to its end.
        # The connection's deadline limits how long that takes.
        async for piece in request.stream():
            if problem is not None or not piece:
                continue
            held = self._body_bytes.get(host, 0) + len(piece)
            if len(body) + len(piece) > BODY_BYTES_MAX:
                problem = SchemaProblem(
                    RegistryCode.BODY_TOO_LARGE, f"the request body may have at most {BODY_BYTES_MAX} bytes"
                )
            elif max(4 * held, sum(self._body_bytes.values())) > BODIES_BYTES_MAX:
                problem = SchemaProblem(RegistryCode.NOT_READY, "too many large requests are in flight: try again")
            else:
                body += piece
                self._body_bytes[host] = held
        if problem is not None:
            raise problem
        kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
        if body and not kind.endswith("json") and kind != "application/octet-stream":
            # Prevents cross-site request forgery: a web page can make a browser send forms and plain text to any site,
            # but not the content types that are accepted here.
            raise SchemaProblem(
                RegistryCode.UNSUPPORTED_BODY, "send the body as JSON, with the header Content-Type: application/json"
            )


def _converted(request: Request, body: bytes) -> HttpRequest:
    return HttpRequest(
        method=request.method,
        path=unquote(request.scope["path"]).removeprefix("/"),
        parameters={name: unquote(value) for name, value in request.path_params.items()},
        query=dict(request.query_params),
        repeated={name: request.query_params.getlist(name) for name in ("key", "value")},
        body=body,
        authorization=request.headers.get("authorization", ""),
        peer=f"{request.client.host}:{request.client.port}" if request.client else "",
        is_encrypted=request.scope["scheme"] == "https",
    )


async def _no_route(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    path = ascii(request.scope["path"][:100])[1:-1]
    return _error(RegistryCode(error.status_code), f"the broker has no such route: {request.method} {path}")


def _error(code: RegistryCode, message: str) -> Response:
    return Response(error_body(code, message), code.status, media_type=CONTENT_TYPE)
