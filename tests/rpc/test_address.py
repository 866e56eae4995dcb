"""Addresses as people type them."""

import pytest

from magnetar.rpc.address import bracketed, split_address


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("localhost:7650", ("localhost", 7650)),
        ("my_broker.example.com:1", ("my_broker.example.com", 1)),
        ("[::1]:65535", ("[::1]", 65535)),
        ("[fe80::1%eth0]:80", ("[fe80::1%eth0]", 80)),
        ("host:0", ("host", 0)),
    ],
)
def test_an_address_is_a_host_and_a_port(text: str, address: tuple[str, int]) -> None:
    assert split_address(text) == address


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("::1:7650", "[::1]:7650"),
        ("::1", "[::1]:7650"),
        ("[::1]", "[::1]:7650"),
        ("2001:db8::1234", "[2001:db8::1234]:7650"),
        ("2001:db8:0:0:0:0:0:1:7777", "[2001:db8:0:0:0:0:0:1]:7777"),
        ("http://[::1]:7777/", "[::1]:7777"),
        ("http://broker-1:7777", "broker-1:7777"),
        ("https://example.com/path", "example.com:7650"),
        ("broker-1", "broker-1:7650"),
        ("broker-1:", "broker-1:7650"),
        ("[broker-1]:7777", "broker-1:7777"),
        ("broker-1:7650/", "broker-1:7650"),
        (":7777", "localhost:7777"),
        ("7777", "localhost:7777"),
        ("80", "localhost:7650"),
        ("", "localhost:7650"),
        ("a b:7650", "a:7650"),
        ("broker-1:http", "broker-1:7650"),
        ("broker-1:\u0663", "broker-1:7650"),
        ("broker-1:65536", "broker-1:7650"),
        ("broker-1:0", "broker-1:7650"),
        ("broker-1:-1", "broker-1:7650"),
    ],
)
def test_what_is_no_address_is_refused_with_what_was_probably_meant(text: str, meant: str) -> None:
    with pytest.raises(ValueError, match="must be host:port") as refused:
        split_address(text, port_min=1)
    assert str(refused.value).endswith(f", such as {meant}")


def test_an_ipv6_host_gets_its_brackets_once() -> None:
    assert [bracketed(host) for host in ("::1", "[::1]", "10.0.0.1", "host")] == ["[::1]", "[::1]", "10.0.0.1", "host"]
