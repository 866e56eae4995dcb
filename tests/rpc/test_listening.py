"""The host `::` accepts both IP families, and still works on a machine without IPv6."""

import socket

import pytest

from magnetar.broker_api.network.listener import address_of
from magnetar.rpc.listening import listening_socket


@pytest.mark.parametrize("has_ipv6", sorted({False, socket.has_dualstack_ipv6()}))
def test_every_interface_includes_ipv4(monkeypatch, has_ipv6):
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: has_ipv6)
    with listening_socket("[::]", 0, 1) as server, socket.create_connection(("127.0.0.1", server.getsockname()[1])):
        accepted, peer = server.accept()
        accepted.close()
        assert server.family == (socket.AF_INET6 if has_ipv6 else socket.AF_INET)
        assert address_of(peer) == f"127.0.0.1:{peer[1]}"
