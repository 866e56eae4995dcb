"""A DNS server that responds as the one in Kubernetes does.

It knows only full names, so pods find `NAME.NAMESPACE.svc` through their search path. The reverse name of a pod's
address is its full name, which matters because etcd compares that name with the certificates of its peers.
"""

import socket
import struct
from socketserver import BaseRequestHandler, UDPServer

DOMAIN = "cluster.local"
A, PTR = 1, 12
NO_ERROR, NO_SUCH_NAME = 0x8580, 0x8583
TTL_S = 1


class DnsServer(UDPServer):
    def __init__(self, address):
        super().__init__((address, 53), _Handler)
        self.records = {}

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
        if name not in records:
            return None
        return [socket.inet_aton(address) for address in records[name]] if kind == A else []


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
