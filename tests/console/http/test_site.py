"""Where a console is reached, how often a wrong token may be tried, and what is offered to whom."""

from pathlib import Path

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.types import Receive, Scope, Send

from magnetar.console.app import guarded
from magnetar.console.http.certificate_renewal import _written
from magnetar.console.http.permissions import Permissions, permissions_of
from magnetar.console.http.site import Site, site_of
from magnetar.console.routes.login_throttle import (
    ADDRESS_CHARACTERS_MAX,
    ADDRESSES_MAX,
    WRONG_MAX,
    WRONG_S,
    WrongAttempts,
)
from magnetar.console.routes.request import is_sent_by_this_site


@pytest.mark.parametrize(
    ("url", "host", "cookie"),
    [
        ("https://Console.example", "console.example", "__Host-magnetar"),
        ("https://console.example:443/", "console.example", "__Host-magnetar"),
        ("https://console.example:7640", "console.example:7640", "__Host-magnetar-7640"),
        ("https://[2001:db8::1]:7640", "[2001:db8::1]:7640", "__Host-magnetar-7640"),
        ("http://localhost:7640", "localhost:7640", "magnetar-7640"),
    ],
)
def test_a_site_answers_to_its_own_name(url: str, host: str, cookie: str) -> None:
    site = site_of(url)
    assert (site.host, site.cookie) == (host, cookie)
    assert site.is_meant(host.upper())
    assert not site.is_meant("evil.example")
    assert not site.is_meant("127.0.0.1:7640")


def test_browsers_may_name_the_usual_port() -> None:
    assert site_of("https://console.example").is_meant("console.example:443")
    assert Site().is_meant("localhost:7640")


async def test_a_proxy_may_name_the_usual_port_to_which_browsers_send_forms() -> None:
    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        await PlainTextResponse(str(is_sent_by_this_site(Request(scope))))(scope, receive, send)

    transport = httpx.ASGITransport(guarded(app, site_of("https://console.example")))
    async with httpx.AsyncClient(transport=transport, base_url="http://10.0.0.1:7640") as proxy:
        for origin, is_own in (("https://console.example", "True"), ("https://evil.example", "False")):
            headers = {"Host": "console.example:443", "Origin": origin}
            assert (await proxy.post("/login", headers=headers)).text == is_own


def test_a_certificate_that_is_being_replaced_ends_no_renewal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "exists", lambda _: True)  # It is deleted just after this look.
    assert _written(tmp_path) == []


@pytest.mark.parametrize(
    "url",
    [
        "a.example",
        "http://a.example",
        "https://",
        "https://a/b",
        "https://a?b",
        "https://u@a",
        "https://a:x",
        "ftp://a",
    ],
)
def test_an_address_that_is_no_site_is_refused_with_what_to_write(url: str) -> None:
    with pytest.raises(ValueError, match="https://"):
        site_of(url)


def test_wrong_attempts_of_one_address_have_a_limit_and_bounded_memory() -> None:
    now = 0.0
    wrong = WrongAttempts(lambda: now)
    for _ in range(WRONG_MAX):
        assert wrong.wait_s("a") == 0.0
        wrong.add("a")
    assert (wrong.wait_s("a"), wrong.wait_s("b")) == (WRONG_S, 0.0)
    now = WRONG_S
    assert wrong.wait_s("a") == 0.0
    for number in range(ADDRESSES_MAX + 10):
        wrong.add(str(number))
    assert len(wrong._failed) == ADDRESSES_MAX
    for _ in range(WRONG_MAX):
        wrong.add("long" * 1_000)
    assert wrong.wait_s("long" * 1_000) == WRONG_S
    assert max(map(len, wrong._failed)) == ADDRESS_CHARACTERS_MAX


def test_a_person_is_offered_what_the_token_and_the_console_allow() -> None:
    def offered(*actions: str, **permissions: bool) -> list[bool]:
        found = permissions_of(actions, Permissions(**permissions))
        return [found.changes, found.messages, found.changes and found.servers, found.cluster]

    assert offered("view") == [False, False, False, True]
    assert offered("produce") == [True, False, False, False]
    assert offered("consume", "view") == [True, True, False, True]
    assert offered("operate", "admin") == [True, True, True, True]
    assert offered("operate", "admin", changes=False, messages=False) == [False, False, False, True]
    assert offered() == [False, False, False, False]
