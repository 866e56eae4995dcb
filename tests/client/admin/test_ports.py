"""What `cluster check` concludes from the attempts to connect."""

import socket
import ssl

from magnetar.client._admin.ports import port_check
from magnetar.rpc.ports import why_unreachable
from magnetar.v1.admin_pb2 import PortAttempt, ServerPort


def reached(**addresses):
    ports = [ServerPort(role="bookie", id=name, address=address) for name, address in addresses.items()]
    return [PortAttempt(port=port, broker_id="broker0") for port in ports]


def test_a_loopback_address_is_a_problem_if_it_leads_to_the_server_of_another_host():
    assert port_check(reached(a="127.0.0.1:7660", b="127.0.0.1:7662", c="127.0.0.2:7660"), {}).problems == ()
    [problem] = port_check(reached(a="host1:7660", b="[::1]:7660"), {}).problems
    assert problem.startswith("bookie b at [::1]:7660 is unreachable: it advertises a loopback address")
    assert len(port_check(reached(a="localhost:7660", b="localhost:7660"), {}).problems) == 2


def test_a_broker_that_does_not_report_is_named_once():
    closed = PortAttempt(port=ServerPort(role="broker", id="b", address="host2:1"), broker_id="a", failure="closed")
    first, second = port_check([closed], {"b": "no response", "c": "unknown method"}).problems
    assert first == "broker b at host2:1 is unreachable from a: closed"
    assert second.startswith("broker c did not check its connections")


async def test_a_port_that_never_responds_or_rejects_connections_is_closed():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        assert await why_unreachable(address, None) == ""
        assert "closed or the host is down" in await why_unreachable(
            address, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), 0.05
        )
        silent.shutdown(socket.SHUT_RDWR)
        assert (await why_unreachable(address, None)).startswith("the port is closed: open port")
