"""The console's listening socket. It limits connections per address, including those that have not started TLS."""

import socket
from typing import Any
from weakref import WeakKeyDictionary

from magnetar.rpc.listening import listening_socket

BACKLOG = 128

OF_AN_ADDRESS_MAX = 500
"""The maximum number of open connections from one address. Further connections are closed at once.

Many systems allow a process only 1,024 open files, and one address must not use them all.
"""


class Port(socket.socket):
    _hosts: WeakKeyDictionary[socket.socket, str]

    def accept(self) -> tuple[socket.socket, Any]:
        connection, address = super().accept()
        if sum(host == address[0] and one.fileno() >= 0 for one, host in self._hosts.items()) >= OF_AN_ADDRESS_MAX:
            connection.close()
            raise ConnectionAbortedError  # The event loop continues with the next connection.
        self._hosts[connection] = address[0]
        return connection, address


def listen(host: str, port: int) -> Port:
    """Opens the listening socket. Raises OSError."""
    listening = Port(fileno=listening_socket(host, port, BACKLOG).detach())
    listening._hosts = WeakKeyDictionary()
    return listening
