"""Checks that the servers of a cluster can reach each other, and that this client can reach the brokers."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from magnetar.client._transport.bootstrap import Brokers
from magnetar.rpc.address import is_loopback_address, split_address
from magnetar.rpc.channel import ChannelTls
from magnetar.rpc.ports import why_unreachable
from magnetar.rpc.trust import trusting
from magnetar.v1 import admin_pb2

CLIENT = "this client"
NAMED_MAX = 5
_LOOPBACK = (
    "it advertises a loopback address, which other hosts cannot reach: listen on 0.0.0.0, and set advertised_address "
    "to the name of its host"
)


@dataclass(frozen=True, slots=True)
class CheckedPort:
    """A port of a server, and who could connect to it.

    Attributes:
        server: The server's role and id, such as "bookie b0".
        reached_from: The ids of the brokers that connected, and "this client".
        failures: For each of them that could not connect, the reason and its remedy.
    """

    server: str
    address: str
    reached_from: tuple[str, ...]
    failures: dict[str, str]


@dataclass(frozen=True, slots=True)
class PortCheck:
    """The ports of all running servers, and each problem with its remedy.

    Attributes:
        relayed: The brokers that this client reaches only through one of its configured addresses, each with that
            address. It is no problem that this client cannot connect to their ports.
    """

    ports: tuple[CheckedPort, ...]
    problems: tuple[str, ...]
    relayed: dict[str, str] = field(default_factory=dict)


async def try_client_ports(
    ports: Sequence[admin_pb2.ServerPort], tls: ChannelTls | None
) -> list[admin_pb2.PortAttempt]:
    """Connects to the ports. Their certificates are verified if this client uses TLS."""
    context = None if tls is None else trusting(tls.roots)
    if context is not None:
        context.set_alpn_protocols(["h2"])
    failures = await asyncio.gather(*(why_unreachable(one.address, context if one.is_tls else None) for one in ports))
    return [
        admin_pb2.PortAttempt(port=port, broker_id=CLIENT, failure=failure)
        for port, failure in zip(ports, failures, strict=True)
    ]


async def try_relays(attempts: Iterable[admin_pb2.PortAttempt], brokers: Brokers) -> dict[str, str]:
    """Returns `PortCheck.relayed`, given this client's attempts to connect directly."""
    ports = [one.port for one in attempts if one.failure and one.port.is_tls == (brokers.tls is not None)]
    relays = await asyncio.gather(*(brokers.bootstrap_for(port.address) for port in ports))
    return {f"broker {port.id}": relay for port, relay in zip(ports, relays, strict=True) if relay}


def port_check(
    attempts: Iterable[admin_pb2.PortAttempt], silent_brokers: dict[str, str], relayed: Mapping[str, str] = {}
) -> PortCheck:
    """Sums up the attempts. `silent_brokers` did not report theirs, each for the given reason."""
    outcomes: dict[tuple[str, str], dict[str, str]] = {}
    for attempt in attempts:
        server = f"{attempt.port.role} {attempt.port.id}".strip()
        outcomes.setdefault((server, attempt.port.address), {})[attempt.broker_id] = attempt.failure
    ports = tuple(
        CheckedPort(
            server,
            address,
            tuple(source for source, failure in tried.items() if not failure),
            {source: failure for source, failure in tried.items() if failure},
        )
        for (server, address), tried in sorted(outcomes.items())
    )
    needed = [port for port in ports if port.server not in relayed or port.failures.keys() != {CLIENT}]
    problems = [problem for port in needed for problem in _problems(port, ports)]
    explained = {port.server for port in ports if port.failures.keys() - {CLIENT}}
    problems += [
        f"broker {broker} did not check its connections: upgrade it if it is older, or read its log (cause=`{why}`)"
        for broker, why in sorted(silent_brokers.items())
        if f"broker {broker}" not in explained
    ]
    return PortCheck(ports, tuple(problems), dict(relayed))


def _problems(port: CheckedPort, ports: Sequence[CheckedPort]) -> Iterator[str]:
    where = f"{port.server} at {port.address}"
    is_loopback = port.server != "metadata" and is_loopback_address(port.address)
    if is_loopback and (port.failures or any(_shares_port(port, other) for other in ports)):
        yield f"{where} is unreachable: {_LOOPBACK}"
        return
    for reason in dict.fromkeys(port.failures.values()):
        sources = [source for source, failure in port.failures.items() if failure == reason]
        more = f" and {len(sources) - NAMED_MAX} more" if len(sources) > NAMED_MAX else ""
        yield f"{where} is unreachable from {', '.join(sources[:NAMED_MAX])}{more}: {reason}"


def _shares_port(port: CheckedPort, other: CheckedPort) -> bool:
    """Returns whether a connection to the loopback address of `port` ends at another server, on that server's host."""
    if other.server == port.server or split_address(other.address)[1] != split_address(port.address)[1]:
        return False
    return other.address == port.address or not is_loopback_address(other.address)
