"""Puts the clients of a test outside the brokers' network. The brokers still reach each other."""

import socket

import pytest

from magnetar.client._transport import rpc


class ClientNetwork:
    """`leads` maps an address to the one at which the clients' new channels to it end."""

    def __init__(self, closed: socket.socket, silent: socket.socket) -> None:
        self.leads: dict[str, str] = {}
        self.refusing, self.dropping = (f"127.0.0.1:{one.getsockname()[1]}" for one in (closed, silent))

    def hide(self, *addresses: str) -> None:
        self.leads |= dict.fromkeys(addresses, self.refusing)


@pytest.fixture
def network(monkeypatch):
    with socket.socket() as closed, socket.create_server(("127.0.0.1", 0)) as silent:
        closed.bind(("127.0.0.1", 0))
        network, original = ClientNetwork(closed, silent), rpc.open_channel
        monkeypatch.setattr(rpc, "open_channel", lambda to, *rest: original(network.leads.get(to, to), *rest))
        yield network
