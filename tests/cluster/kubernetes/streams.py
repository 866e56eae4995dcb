"""The port of a node at which the API server asks for `kubectl logs`, `kubectl exec` and `kubectl port-forward`.

The protocol of the last two is SPDY/3.1. The headers of streams are not read: their order says what each is for, and
only the console's port is forwarded.
"""

import json
import ssl
import struct
import subprocess
import zlib
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from cluster.kubernetes.container import Container

CONTROL = 0x8003_0000
SYN_STREAM, SYN_REPLY = CONTROL + 1, CONTROL + 2
FIN = 1
RELAY = ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/7640 && cat >&3 && cat <&3"]
COMMAND_S = 90.0


class StreamServer(ThreadingHTTPServer):
    def __init__(self, address: str, tls: Path, container_of: Callable[[str], Container]) -> None:
        super().__init__((address, 0), _Connection)
        self.container_of = container_of
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(tls / "tls.crt", tls / "tls.key")
        self.socket = context.wrap_socket(self.socket, server_side=True)

    def server_bind(self) -> None:
        """Unlike the base class, it does not ask DNS for the name of its address."""
        self.socket.bind(self.server_address)
        self.server_port = self.socket.getsockname()[1]


class _Connection(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: StreamServer

    def do_POST(self) -> None:
        url = urlsplit(self.path)
        _, verb, _, pod, *_ = url.path.split("/")
        container = self.server.container_of(pod)
        self._headers = zlib.compressobj()
        self.send_response(101)
        self.send_header("Connection", "Upgrade")
        self.send_header("Upgrade", "SPDY/3.1")
        self.send_header("X-Stream-Protocol-Version", "v4.channel.k8s.io" if verb == "exec" else "portforward.k8s.io")
        self.end_headers()
        if verb == "exec":
            self._exec(container.within(parse_qs(url.query)["command"]))
        else:
            self._forward(container.within(RELAY))
        self.close_connection = True

    def do_GET(self) -> None:
        _, verb, _, pod, *_ = urlsplit(self.path).path.split("/")
        if verb != "containerLogs":
            self.do_POST()
            return
        process = self.server.container_of(pod).process
        log = process.out.read_bytes() + process.log.read_bytes()
        self.send_response(200)
        self.send_header("Content-Length", str(len(log)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(log)

    def log_message(self, *_: object) -> None:
        pass

    def _exec(self, command: list[str]) -> None:
        frames = self._frames()
        status, out, errors = (next(frames)[0] for _ in range(3))
        ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=COMMAND_S)
        cause = {"reason": "ExitCode", "message": str(ran.returncode)}
        failure = {"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": [cause]}}
        self._send(out, ran.stdout, FIN)
        self._send(errors, ran.stderr, FIN)
        self._send(status, json.dumps(failure if ran.returncode else {"status": "Success"}).encode(), FIN)
        for _ in frames:
            pass

    def _forward(self, relay: list[str]) -> None:
        """One request a connection, which has a stream for errors and then one for data."""
        for stream, request in self._frames():
            if request:
                response = subprocess.run(relay, input=request, stdout=subprocess.PIPE, timeout=COMMAND_S).stdout
                self._send(stream, response, FIN)
                self._send(stream - 2, b"", FIN)

    def _frames(self) -> Iterator[tuple[int, bytes]]:
        """Streams with their data. One that is new is accepted, and has none."""
        while header := self.rfile.read(8):
            kind, size = struct.unpack(">II", header)
            body = self.rfile.read(size & 0xFF_FFFF)
            if kind == SYN_STREAM:
                no_headers = self._headers.compress(bytes(4)) + self._headers.flush(zlib.Z_SYNC_FLUSH)
                self._send(SYN_REPLY, body[:4] + no_headers)
                yield int.from_bytes(body[:4]), b""
            elif kind < CONTROL and body:
                yield kind, body

    def _send(self, kind: int, body: bytes, flags: int = 0) -> None:
        self.wfile.write(struct.pack(">II", kind, flags << 24 | len(body)) + body)
