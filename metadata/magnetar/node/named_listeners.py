"""Parses the settings that give a broker additional Kafka listeners.

Pure: this module does no I/O.
"""

import re
from dataclasses import dataclass
from enum import Enum, auto

from magnetar.rpc.address import split_address

LISTENERS_MAX = 8
KAFKA_PORT = 9092
_NAME = re.compile(r"[a-z][a-z0-9_-]{0,31}")


class Plaintext(Enum):
    """The clients that may use a Kafka or Pulsar port without TLS."""

    EVERYONE = auto()
    LOOPBACK = auto()
    """Clients on this machine, whose traffic cannot be eavesdropped on."""
    NO_ONE = auto()


@dataclass(frozen=True, slots=True)
class KafkaListener:
    """A port for Kafka clients. A client that connects to it is sent to the other brokers' listeners of the same name.

    Attributes:
        name: The listener's name, which is empty for `kafka_listen`.
        host: The advertised host. If it is a wildcard, each client gets the host to which it has connected.
        port: The advertised port, or 0 for the port that the listener binds.
        tls_dir: The folder of the listener's own certificate, or "" if it uses the broker's.
    """

    name: str
    listen: str
    host: str
    port: int
    plaintext: Plaintext
    tls_dir: str = ""


def named_addresses(text: str) -> dict[str, str]:
    """Parses `NAME://HOST:PORT,...`. Raises ValueError."""
    found = _named(text, "://", "must be NAME://HOST:PORT, such as host://localhost:19092")
    for address in found.values():
        split_address(address, usual_port=KAFKA_PORT)
    return found


def named_folders(text: str) -> dict[str, str]:
    """Parses `NAME[=FOLDER],...`. Raises ValueError."""
    return _named(text, "=", "must be NAME or NAME=FOLDER, such as outside=/etc/magnetar/public")


def _named(text: str, separator: str, expected: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for item in text.split(",") if text else ():
        name, _, value = item.strip().partition(separator)
        if not _NAME.fullmatch(name := name.lower()):
            raise ValueError(f"{expected}, with commas between several")
        if name in found:
            raise ValueError(f"must not name the listener {name} twice")
        found[name] = value
    if len(found) > LISTENERS_MAX:
        raise ValueError(f"must have at most {LISTENERS_MAX} listeners")
    return found
