"""The HTTP port of a pipeline's process: `/livez` and `/readyz` for probes, and metrics at every other path.

A standby reports that it is ready, because a supervisor such as Kubernetes would otherwise wait for it forever.
`/livez` depends neither on the cluster nor on the steps: a failed probe causes a restart, which does not end an outage,
and which makes a pipeline load its state again from the beginning.
"""

import socket
import sys
import threading
from http import HTTPStatus
from socketserver import ThreadingTCPServer
from typing import Any

from prometheus_client import CollectorRegistry, MetricsHandler, ProcessCollector

from magnetar.pipelines._runtime.metrics import RunCollector
from magnetar.pipelines._runtime.run_state import Role, RunStatistics
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.rpc.listening import bindable

REQUEST_S = 10.0
"""A connection that sends or receives nothing for this long is closed."""

CONNECTIONS_MAX = 64
"""Each connection has a thread. Further connections are closed at once."""

WAITING = "waiting for the cluster"


class MonitoringServer(ThreadingTCPServer):
    """Serves probes and metrics from its own threads until the process exits. Raises OSError if it cannot listen.

    Attributes:
        run: The run that is monitored. None until the process has reached a broker.
    """

    allow_reuse_address = sys.platform != "win32"  # On Windows, the option lets two servers use the same port.
    daemon_threads = True

    def __init__(self, pipeline: str, host: str, port: int) -> None:
        self.run: PipelineRun | None = None
        host = bindable(host)
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._slots = threading.BoundedSemaphore(CONNECTIONS_MAX)
        registry = CollectorRegistry()
        registry.register(RunCollector(pipeline, lambda: RunStatistics() if self.run is None else self.run.statistics))
        ProcessCollector(registry=registry)
        super().__init__((host, port), _Handler.factory(registry))
        self.url = f"http://{f'[{host}]' if ':' in host else host}:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, name="monitoring", daemon=True).start()

    def readiness(self) -> tuple[HTTPStatus, str]:
        """Returns the status and the text of the response to `/readyz`."""
        if self.run is None or self.run.waiting.is_unavailable:
            return HTTPStatus.SERVICE_UNAVAILABLE, WAITING
        role = self.run.statistics.role
        return HTTPStatus.SERVICE_UNAVAILABLE if role is Role.STARTING else HTTPStatus.OK, role.value

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._slots.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            super().finish_request(request, client_address)
        except ConnectionError:
            pass  # The caller gave up waiting. A traceback in the pipeline's log would not help anyone.
        finally:
            self._slots.release()


class _Handler(MetricsHandler):
    server: MonitoringServer
    timeout = REQUEST_S

    def do_GET(self) -> None:
        match self.path.partition("?")[0]:
            case "/livez":
                self._respond(HTTPStatus.OK, "ok")
            case "/readyz":
                self._respond(*self.server.readiness())
            case _:
                super().do_GET()

    def _respond(self, status: HTTPStatus, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())
