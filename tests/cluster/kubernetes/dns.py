"""A DNS server that responds as the one in Kubernetes does.

It knows only full names, so pods find `NAME.NAMESPACE.svc` through their search path. The reverse name of a pod's
address is its full name, which matters because etcd compares that name with the certificates of its peers.
"""

import socket
import struct
import time
from socketserver import BaseRequestHandler, UDPServer

DOMAIN = "cluster.local"
A, PTR = 1, 12
NO_ERROR, NO_SUCH_NAME = 0x8580, 0x8583
TTL_S = 1


class DnsServer(UDPServer):
    """Repeats each answer about a pod for `cache_s`, as CoreDNS does, and does not respond while `is_down`.

    The names of Services are not cached, because they stand for addresses that never change.
    """

    def __init__(self, address):
        super().__init__((address, 53), _Handler)
        self.records, self._cache = {}, {}
        self.cache_s, self.is_down = 0.0, False

    def verify_request(self, _request, _address):
        return not self.is_down

    def resolver_settings(self, namespace):
        """Returns the /etc/resolv.conf of a pod."""
        search = f"{namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}"
        return f"nameserver {self.server_address[0]}\nsearch {search}\noptions ndots:5\n"

    def lookup(self, labels, kind):
        """Returns the data of the matching records, or None if the name does not exist."""
        records, name = self.records, ".".join(labels).lower()
        if kind == PTR:
            address = ".".join(labels[3::-1])
            pods = [one for one, addresses in records.items() if addresses == [address] and one.count(".") == 5]
            return [_encoded(pod) for pod in pods] or None
        if name.count(".") != 5 or self._cache.get(name, (0,))[0] <= time.monotonic():
            self._cache[name] = time.monotonic() + self.cache_s, records.get(name)
        if (addresses := self._cache[name][1]) is None:
            return None
        return [socket.inet_aton(address) for address in addresses] if kind == A else []


class _Handler(BaseRequestHandler):
    def handle(self):
        query, connection = self.request
        at, labels = 12, []
        while query[at]:
            labels.append(query[at + 1 : at + 1 + query[at]].decode())
            at += 1 + query[at]
        (kind,) = struct.unpack_from(">H", query, at + 1)
        found = self.server.lookup(labels, kind)
        header = query[:2] + struct.pack(">5H", NO_SUCH_NAME if found is None else NO_ERROR, 1, len(found or ()), 0, 0)
        answers = b"".join(struct.pack(">HHHIH", 0xC00C, kind, 1, TTL_S, len(one)) + one for one in found or ())
        connection.sendto(header + query[12 : at + 5] + answers, self.client_address)


def _encoded(name):
    return b"".join(bytes([len(label)]) + label.encode() for label in (*name.split("."), ""))
