"""A console for a team: each person logs in, and sees and changes what their token allows."""

import json
import os
import shutil
import socket
import ssl
import subprocess
import tomllib
from collections.abc import Iterator
from datetime import timedelta
from html import unescape
from pathlib import Path
from typing import Any

import httpx
import pytest

from magnetar.client import Schema
from magnetar.client.sync import connect
from magnetar.console.http.site import site_of
from magnetar.console.routes.login import FIELD
from magnetar.console.routes.login_throttle import WRONG_MAX
from magnetar.console.server import ConsoleServer, Team
from magnetar.node.certificates import new_authority
from testing.certificate_files import write_certificate
from testing.console_text import body_text
from testing.forked_server import ForkedServer

CHROMIUM = shutil.which("chromium") or ""
PATIENCE_S = 60.0
STANDALONE = ("standalone", "--secure", "--port", 0, "--http-port", 0, "--no-console", "--output", "json", "--data-dir")

pytestmark = pytest.mark.usefixtures("patient_pages")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("team")


@pytest.fixture(scope="module")
def context(folder: Path) -> Iterator[Path]:
    """Of the administrator of a cluster that enforces access."""
    server = ForkedServer((*STANDALONE, folder / "data"), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    try:
        assert server.stdout is not None
        yield Path(json.loads(server.stdout.readline())["context"])
    finally:
        server.terminate()
        server.communicate(timeout=PATIENCE_S)


@pytest.fixture(scope="module")
def tokens(context: Path) -> dict[str, str]:
    """Eve may view the cluster, Ann may use one topic, Ida operates."""
    with connect(context=context) as client:
        access = client.admin.access
        client.admin.topics.create("shop/eu/orders")
        for name, topics, actions in (
            ("console", "*/*/*", ["view"]),
            ("eve", "*/*/*", ["view"]),
            ("ann", "shop/eu/*", ["produce", "consume"]),
            ("ida", "*/*/*", ["operate"]),
            ("leo", "shop/eu/*", ["consume"]),
        ):
            access.grant(f"token:{name}", topics, actions)
        return {
            name: access.tokens.create(name, expires=timedelta(hours=1)).secret
            for name in ("console", "eve", "ann", "ida", "leo")
        }


@pytest.fixture(scope="module")
def console(context: Path, tokens: dict[str, str], folder: Path) -> Iterator[str]:
    own = context.parent / "console.token"
    own.write_text(tokens["console"])
    text = context.read_text().replace("admin.token", own.name)
    (context.parent / "console.toml").write_text(text)
    certificate = write_certificate(folder / "tls", new_authority("test", days=1), "localhost")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    team = Team(site_of(f"https://localhost:{port}"), certificate=certificate)
    server = tomllib.loads(text)["server"]
    before = os.environ.get("MAGNETAR_CONTEXT")
    os.environ["MAGNETAR_CONTEXT"] = str(context.parent / "console.toml")
    web = ConsoleServer(server, port, response_s=PATIENCE_S, team=team)
    try:
        yield web.start()
    finally:
        web.stop()
        os.environ.pop("MAGNETAR_CONTEXT")
        if before is not None:
            os.environ["MAGNETAR_CONTEXT"] = before


@pytest.fixture
def browser(console: str, folder: Path) -> Iterator[httpx.Client]:
    trusted = ssl.create_default_context(cafile=folder / "tls" / "ca.crt")
    with httpx.Client(base_url=console, verify=trusted, timeout=PATIENCE_S, follow_redirects=True) as browser:
        browser.headers["Origin"] = console
        yield browser


def log_in(browser: httpx.Client, token: str, **params: str) -> httpx.Response:
    return browser.post("/login", params=params, data={FIELD: token})


def test_without_a_login_there_is_only_the_login(browser: httpx.Client) -> None:
    response = browser.get("/topics?q=a")
    assert response.url.path == "/login"
    assert response.url.params["next"] == "/topics?q=a"
    assert "Log in Your token" in body_text(response)
    assert browser.get("/", headers={"Sec-Fetch-Dest": "empty"}).status_code == 401
    assert browser.get("/static/console.css").status_code == 200
    assert browser.get("/", headers={"Host": "localhost"}).status_code == 421


def test_a_login_is_a_cookie_that_only_this_site_gets(browser: httpx.Client, tokens: dict[str, str]) -> None:
    response = browser.post("/login?next=/topics", data={FIELD: tokens["eve"]}, follow_redirects=False)
    assert (response.status_code, response.headers["location"]) == (303, "/topics")
    cookie = response.headers["set-cookie"]
    assert cookie.startswith("__Host-magnetar-")
    assert tokens["eve"] not in cookie
    assert {"HttpOnly", "Secure", "SameSite=lax", "Path=/", "Max-Age=43200"} <= set(cookie.split("; "))
    for elsewhere in ("//evil.example", "https://evil.example", "/\\evil.example", "topics", "/\t/evil.example", "//["):
        response = browser.post(
            "/login", params={"next": elsewhere}, data={FIELD: tokens["eve"]}, follow_redirects=False
        )
        assert response.headers["location"] == "/"


def test_each_person_sees_what_their_token_allows(browser: httpx.Client, tokens: dict[str, str]) -> None:
    page = body_text(log_in(browser, tokens["eve"]))
    assert "token:eve Log out Cluster All data is fully replicated" in page
    brokers = body_text(browser.get("/brokers"))
    assert "serving" in brokers
    assert "Drain" not in brokers
    assert "Publish" not in body_text(browser.get("/topics/shop/eu/orders"))
    assert browser.get("/topics/shop/eu/orders/messages").status_code == 404
    assert browser.get("/brokers/a/change/drain").status_code == 404
    page = body_text(log_in(browser, tokens["ann"]))
    assert "shop/eu/orders" in page
    assert "Storage" not in page
    assert "magnetar access grant token:ann view '*/*/*'" in unescape(body_text(browser.get("/brokers")))
    assert "does not have permission" in body_text(browser.get("/brokers/a/change/drain"))


def test_lists_and_downloads_use_the_permissions_of_the_user(
    browser: httpx.Client, context: Path, tokens: dict[str, str]
) -> None:
    with connect(context=context) as client:
        for topic in ("shop/eu/returns", "bank/eu/secrets"):
            with client.producer(topic, schema=Schema.avro('"int"')) as producer:
                producer.send(1)
            client.admin.subscriptions.create(topic, "audit")
        client.admin.access.grant("token:max", "*/*/*", "view")
        client.admin.access.grant("token:max", "shop/eu/*", "consume")
        log_in(browser, client.admin.access.tokens.create("max", expires=timedelta(hours=1)).secret)
    assert browser.get("/topics/bank/eu/secrets/messages/download").status_code == 403
    assert browser.get("/topics/shop/eu/returns/messages/download").json()["value"] == 1
    lists = ("/groups", "/schemas", "/storage", "/topics?order=size")
    log_in(browser, tokens["ida"])
    assert all("secrets" in browser.get(path).text for path in lists[:3])  # The shared topic names may be 30 s old.
    assert "token:eve" in browser.get("/access").text
    log_in(browser, tokens["ann"])
    assert not any("secrets" in browser.get(path).text for path in lists)
    assert all("returns" in browser.get(path).text for path in lists[:2])
    access = body_text(browser.get("/access"))
    assert ("token:ann produce, consume" in access, "token:eve" in access, "Problem" in access) == (True, False, False)
    topic = browser.get("/topics/shop/eu/returns").text
    assert ("Where the segments are stored" in topic, "/bookies/" in topic) == (True, False)


def test_other_sites_cannot_log_in_or_out(browser: httpx.Client, tokens: dict[str, str]) -> None:
    log_in(browser, tokens["eve"])
    for headers in ({"Origin": "https://evil.example"}, {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}):
        assert browser.post("/logout", headers=headers).status_code == 403
        assert browser.post("/login", headers=headers, data={FIELD: tokens["eve"]}).status_code == 403
    assert browser.get("/logout").status_code == 403
    assert browser.get("/").url.path == "/"


def test_a_revoked_token_ends_its_login(
    browser: httpx.Client, context: Path, tokens: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.console.routes.sessions.PERMISSIONS_S", 0.0)
    monkeypatch.setattr("magnetar.console.data.query_cache.SHARE_MIN", 0)
    assert "Topics" in log_in(browser, tokens["leo"], next="/topics").text
    with connect(context=context) as client:
        client.admin.access.tokens.revoke(tokens["leo"].split("_")[1])
    assert browser.get("/topics").url.path == "/login"


def test_a_login_ends_when_the_cluster_takes_tokens_for_nothing(
    browser: httpx.Client, context: Path, tokens: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else whose token was revoked would stay, and could do everything."""
    monkeypatch.setattr("magnetar.console.routes.sessions.PERMISSIONS_S", 0.0)
    monkeypatch.setattr("magnetar.console.data.query_cache.SHARE_MIN", 0)
    assert log_in(browser, tokens["ann"]).url.path == "/"
    with connect(context=context) as client:
        client.admin.access.mode("observe")
        try:
            assert browser.get("/topics").url.path == "/login"
            assert "the cluster does not check tokens" in log_in(browser, tokens["ann"]).text
        finally:
            client.admin.access.mode("enforce")


def test_wrong_tokens_block_only_their_own_address_whatever_x_forwarded_for_says(browser, console, folder, tokens):
    """The console terminates TLS itself, so there is no proxy whose header it could trust."""
    browser.headers["X-Forwarded-For"] = "127.0.0.9"
    assert log_in(browser, "nonsense").status_code == 403
    trusted = ssl.create_default_context(cafile=folder / "tls" / "ca.crt")
    transport = httpx.HTTPTransport(verify=trusted, local_address="127.0.0.9")
    with httpx.Client(base_url=console, transport=transport, timeout=PATIENCE_S, headers={"Origin": console}) as other:
        for wrong in (tokens["eve"][:-1], "", "x" * 20_000, *["nonsense"] * (WRONG_MAX - 3)):
            response = log_in(other, wrong)
            assert (response.status_code, "The token is not valid" in response.text) == (403, True)
        response = log_in(other, tokens["eve"])
        assert (response.status_code, "Too many failed logins" in response.text) == (429, True)
    assert log_in(browser, tokens["eve"]).url.path == "/"


@pytest.mark.system
@pytest.mark.skipif(not CHROMIUM, reason="Debian's chromium is not installed")
def test_a_person_logs_in_is_refused_what_the_token_may_not_do_and_logs_out(
    console: str, tokens: dict[str, str]
) -> None:
    playwright: Any = pytest.importorskip("playwright.sync_api")
    with playwright.sync_playwright() as started:
        # Without a sandbox, which root cannot have: it opens only the pages of the console.
        chromium = started.chromium.launch(
            executable_path=CHROMIUM, args=["--no-sandbox", "--disable-background-networking"]
        )
        page = chromium.new_page(ignore_https_errors=True)
        page.set_default_timeout(1000 * PATIENCE_S)
        page.goto(f"{console}/topics/shop/eu/orders")
        page.get_by_label("token").press_sequentially("nonsense")
        page.keyboard.press("Enter")
        page.get_by_text("The token is not valid").wait_for()
        page.get_by_label("token").fill(tokens["ann"])
        page.keyboard.press("Enter")
        page.get_by_role("link", name="Publish a test message").wait_for()
        assert page.url == f"{console}/topics/shop/eu/orders"
        page.get_by_role("link", name="Delete").press("Enter")
        page.get_by_text("token:ann does not have permission").wait_for()
        page.get_by_role("button", name="Log out").press("Enter")
        page.wait_for_url(f"{console}/login")
        page.goto(f"{console}/topics")
        page.get_by_label("token").wait_for()
        chromium.close()
