"""A TCP proxy in front of a gateway, which a test can make fail."""

import re
import select
import socket
import threading
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from urllib.parse import urlsplit


class _Handler(BaseRequestHandler):
    def handle(self):
        proxy = self.server
        with suppress(OSError), socket.create_connection(proxy.target) as gateway:
            while True:
                source = select.select([self.request, gateway], [], [])[0][0]
                if not (data := source.recv(1 << 16)) or proxy.state == "down":
                    return
                if source is gateway and proxy.responses_to_lose:
                    proxy.responses_to_lose -= 1
                    return
                if proxy.state == "up" or (
                    proxy.state == "without brokers" and (source is gateway or b"/readyz" in data)
                ):
                    proxy.publishes += data.count(b"/messages?envelope")
                    proxy.delays_s += tuple(map(float, re.findall(rb"deliver_after=([\d.]+)", data)))
                    (self.request if source is gateway else gateway).sendall(data)


class _Proxy(ThreadingTCPServer):
    daemon_threads = True
    state = "up"
    """Also "down", which closes connections, "hung", and "without brokers", which responds only to probes."""
    responses_to_lose = 0
    publishes = 0
    delays_s = ()


@contextmanager
def proxy_for(url):
    """Provides the proxy, whose attribute `url` is the broker URL that leads through it."""
    parts = urlsplit(url)
    with _Proxy(("127.0.0.1", 0), _Handler) as proxy:
        proxy.target = parts.hostname, parts.port
        proxy.url = f"magnetar://127.0.0.1:{proxy.server_address[1]}{parts.path}"
        threading.Thread(target=proxy.serve_forever, args=(0.01,)).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
