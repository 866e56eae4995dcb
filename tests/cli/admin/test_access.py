"""A secure standalone, and `magnetar access`: what administrators and others type, and what it prints."""

import json
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from testing.ports import free_port

ARGUMENTS = ("standalone", "--port", 0, "--http-port", 0, "--output", "json", "--data-dir")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("standalone")


@pytest.fixture(scope="module")
def cli(magnetar: Any, folder: Path) -> Iterator[Any]:
    """The command of the administrator."""
    first = magnetar.start(*ARGUMENTS, folder, "--secure")
    assert first.process.stdout.readline()
    first.end()
    server = magnetar.start(*ARGUMENTS, folder)  # It stays secure.
    try:
        where = json.loads(server.process.stdout.readline())
        cli = with_context(magnetar, where["context"])
        cli.https = where["http"]
        assert person(cli, folder, "ida").call("topics", "create", "a/x/refused").code == 1
        yield cli
    finally:
        logged = server.end().err
    secrets = [file.read_text().strip().split("_", 2)[2] for file in (folder / "security").glob("*.token")]
    keys = [line for file in (folder / "security").rglob("*.key") for line in file.read_text().splitlines()[1:-1]]
    assert "token:ida" in logged
    assert [secret for secret in (*secrets, *keys) if secret in logged] == []


def with_context(magnetar: Any, context: str | Path) -> Any:
    command = type(magnetar)()
    command.environment["MAGNETAR_CONTEXT"] = str(context)
    return command


def person(cli: Any, folder: Path, name: str) -> Any:
    """The command of a person with a token."""
    security = folder / "security"
    token = cli.call("access", "token", "create", name, "--expires", "1d").out
    (security / f"{name}.token").write_text(token)
    text = (security / "client.toml").read_text().replace("admin.token", f"{name}.token")
    (security / f"{name}.toml").write_text(text)
    return with_context(cli, security / f"{name}.toml")


def test_who_has_no_token_creates_no_topic_and_learns_how_to_give_one(cli: Any, folder: Path) -> None:
    security = folder / "security"
    (security / "stranger.toml").write_text((security / "client.toml").read_text().replace("token_file", "#"))
    stranger = with_context(cli, security / "stranger.toml")
    assert stranger.call("produce", "uninvited", "--message", "1").is_refused(1, "needs a token", "--token-file")
    assert "uninvited" not in cli.call("topics", "list").out


def test_a_plain_client_is_refused_in_one_line(cli: Any, folder: Path) -> None:
    context = (folder / "security/client.toml").read_text()
    address = context.partition('"')[2].partition('"')[0]
    plain = type(cli)(address)
    assert plain.call("topics", "list").is_refused(2, "this port expects TLS")


def test_a_person_uses_what_was_granted_and_sees_no_more(cli: Any, folder: Path) -> None:
    ann = person(cli, folder, "ann")
    assert cli.call("access", "grant", "token:ann", "produce,consume", "a/x/*").code == 0
    assert cli.call("topics", "create", "b/x/t").code == 0
    assert ann.call("produce", "a/x/t", "--message", "1").code == 0
    assert ann.call("read", "a/x/t", "--count", "1").out == "1\n"
    assert ann.call("topics", "list").out == "a/x/t\n"
    exists, missing = (ann.call("read", topic, "--count", "1") for topic in ("b/x/t", "b/x/u"))
    assert exists.is_refused(1, "token:ann does not have permission")
    assert exists.err.replace("b/x/t", "b/x/u") == missing.err
    [token] = [
        one for one in json.loads(cli.call("access", "token", "list", "--output", "json").out) if one["name"] == "ann"
    ]
    cli.call("access", "token", "revoke", token["id"])
    assert ann.call("topics", "list").is_refused(1, "revoked")


def test_metrics_come_by_https_alone(cli: Any, folder: Path) -> None:
    """They name topics."""
    trusted = ssl.create_default_context(cafile=str(folder / "security/ca.crt"))
    with urllib.request.urlopen(f"{cli.https}/metrics", context=trusted, timeout=10) as response:
        assert b"magnetar_refused_calls_total" in response.read()
    with pytest.raises(urllib.error.HTTPError, match="403"):
        urllib.request.urlopen(f"{cli.https.replace('https', 'http')}/metrics", timeout=10)


def test_a_scrape_without_a_token_learns_no_names_in_a_new_cluster(cli, folder):
    trusted = ssl.create_default_context(cafile=str(folder / "security/ca.crt"))
    with urllib.request.urlopen(f"{cli.https}/metrics", context=trusted, timeout=10) as response:
        assert response.read().startswith(b"# Series that name topics or subscriptions are omitted")


def test_an_option_counts_before_the_context(cli: Any, folder: Path) -> None:
    wrong = folder / "wrong.token"
    wrong.write_text("mgt_0123_wrong")
    assert cli.call("topics", "list", "--token-file", wrong).is_refused(1, "the token is not valid")


def test_the_folder_is_for_its_owner_alone(folder: Path, cli: Any) -> None:
    """Other users of this machine could else read messages from it."""
    security = folder / "security"
    assert [(folder / name).stat().st_mode & 0o077 for name in ("security", "bookie0", "metadata.sqlite")] == [0, 0, 0]
    assert {file.name for file in security.rglob("*") if file.is_file() and not file.stat().st_mode & 0o077} >= {
        "ca.key", "tls.key", "admin.token"
    }  # fmt: skip


def test_every_interface_needs_the_host_that_clients_know(magnetar: Any, tmp_path: Path) -> None:
    ran = magnetar.run(*ARGUMENTS, tmp_path, "--secure", "--host", "0.0.0.0")
    assert ran.is_refused(1, "--host 0.0.0.0 needs --advertise HOST:PORT")


def test_a_grant_is_given_checked_listed_and_taken_back(cli: Any) -> None:
    given = cli.call("access", "grant", "token:eve", "produce,consume", "a/b/in-*", "--subscription", "eve-*")
    assert given.code == 0, given.err
    assert given.out.splitlines()[1].split()[:4] == ["token:eve", "produce,consume", "a/b/in-*", "eve-*"]
    asked = ("access", "check", "token:eve", "consume", "a/b/in-1", "--subscription")
    allowed = cli.call(*asked, "eve-1", "--output", "json")
    assert (allowed.code, json.loads(allowed.out)["grant"]["topics"]) == (0, "a/b/in-*")
    denied = cli.call(*asked, "bob")
    assert (denied.code, denied.out) == (1, "")
    assert denied.err.startswith("no grant allows token:eve to consume a/b/in-1\n")
    assert cli.call("access", "revoke", "token:eve", "produce", "--dry-run").err == "after this change:\n"
    [left] = json.loads(cli.call("access", "revoke", "token:eve", "produce", "--output", "json").out)["grants"]
    assert left["actions"] == ["consume"]
    assert json.loads(cli.call("access", "list", "token:eve", "--topic", "a/b/in-1", "--output", "json").out) == [left]
    assert cli.call("access", "revoke", "token:eve").err.startswith("token:eve has no grant\n")


def test_a_token_is_printed_once(cli: Any) -> None:
    tried = cli.call("access", "token", "create", "eve", "--expires", "90d", "--dry-run")
    assert (tried.code, tried.out) == (0, "")
    created = cli.call("access", "token", "create", "eve", "--expires", "90d")
    assert created.out.startswith("mgt_")
    assert created.out.count("\n") == 1
    listed = cli.call("access", "token", "list", "--output", "json")
    [token] = [one for one in json.loads(listed.out) if one["name"] == "eve"]
    assert created.out.strip().split("_", 2)[2] not in listed.out
    assert cli.call("access", "token", "revoke", token["id"]).code == 0
    assert cli.call("access", "token", "revoke", token["id"]).is_refused(1, "there is no such token")


def test_the_mode_is_shown(cli: Any) -> None:
    assert cli.call("access", "mode").out == "enforce\n"


def test_apply_reports_what_a_listed_principal_keeps_beyond_the_file(cli: Any) -> None:
    cli.call("access", "grant", "token:nia", "produce,consume", "narrow/x/*")
    cli.call("access", "grant", "token:nia", "admin", "unrelated/x/*")
    for topics, kept in (("narrow/x/*", "consume"), ("narrow/x/orders", "produce, consume")):
        file = json.dumps({"grants": [{"principal": "token:nia", "actions": ["produce"], "topics": topics}]}).encode()
        shown = cli.run("apply", "-", "--dry-run", input=file).err
        assert f"narrow/x/*: {kept} is not in the file, but stays" in shown
        assert "unrelated" not in shown
    assert "stays" not in cli.run("apply", "-", "--prune-grants", "narrow", input=file).err


def test_apply_warns_of_a_revocation_that_no_bookie_has_copied(magnetar: Any, tmp_path: Path) -> None:
    (copy := tmp_path / "bookie0" / "metadata-copy").mkdir(parents=True)
    (copy / "CURRENT").write_text("The copy is damaged.")
    copy.with_suffix(".discarded").write_text("This file keeps the bookie from replacing it.")
    server = magnetar.start(*ARGUMENTS, tmp_path, "--bookies", 1)
    try:
        cli = type(magnetar)(json.loads(server.process.stdout.readline())["server"])
        cli.call("access", "grant", "token:nia", "consume", "narrow/x/*")
        applied = cli.run("apply", "-", "--prune-grants", "narrow", input=b'{"grants": []}')
        assert (applied.code, "warning: the change is in effect, but too few bookies" in applied.err) == (0, True)
    finally:
        server.end()


def test_kafka_acls_are_listed_apart_from_the_grants(cli: Any, tmp_path: Path) -> None:
    acl = {"principal": "token:kim", "operation": "read", "resource": "group", "name": "billing"}
    (tmp_path / "acls.json").write_text(json.dumps({"kafka_acls": [acl]}))
    assert "+ kafka-acl token:kim: operation read" in cli.call("apply", tmp_path / "acls.json").out
    listing = ("access", "list", "token:kim")
    assert cli.call(*listing).out.splitlines()[-1].split() == [*acl.values(), "literal", "public/default"]
    grants = cli.call(*listing, "--output", "json")
    assert (json.loads(grants.out), "--kafka-acls" in grants.err) == ([], True)
    [listed] = json.loads(cli.call(*listing, "--kafka-acls", "--output", "json").out)
    assert listed == acl | {"prefixed": False, "namespace": "public/default"}


def test_the_preview_of_required_group_acls_and_the_check_name_what_is_lost(cli, folder):
    bob = person(cli, folder, "bob")
    cli.call("access", "grant", "token:bob", "consume", "c/x/*")
    cli.call("topics", "create", "c/x/t")
    cli.call("subscriptions", "create", "c/x/t", "billing")
    planned = cli.call("access", "group-acls", "required", "--dry-run").out.splitlines()
    assert "token:bob c/x/* no name billing on c/x/t" in [" ".join(line.split()) for line in planned]
    assert cli.call("access", "group-acls").out == "undecided\n"
    checking = "access", "check", "token:bob", "consume", "c/x/t", "--kafka-group", "billing"
    assert cli.call(*checking).code == 0
    try:
        cli.call("access", "group-acls", "required")
        assert (cli.call(*checking).code, bob.call("subscriptions", "describe", "c/x/t", "billing").code) == (1, 1)
        assert "only the subscriptions and groups" in bob.call("access", "whoami").err
    finally:
        cli.call("access", "group-acls", "optional")
    assert "subscriptions list" in cli.call("access", "revoke", "token:bob").err


def test_a_secure_standalone_server_accepts_the_certificates_of_its_clients(magnetar, tmp_path):
    plain, port = type(magnetar)(), free_port()
    plain.run("certs", "init", tmp_path / "clients")
    plain.run("certs", "issue", tmp_path / "clients", "client/app")
    settings = f"--set=client_ca_file={tmp_path}/clients/ca.crt", f"--set=certificate_listen=127.0.0.1:{port}"
    server = magnetar.start(*ARGUMENTS, tmp_path / "data", "--secure", *settings)
    try:
        admin = with_context(magnetar, json.loads(server.process.stdout.readline())["context"])
        admin.call("access", "grant", "cert:app", "produce", "orders")
        login = "--ca", tmp_path / "data/security/ca.crt", "--server", f"127.0.0.1:{port}"
        own = "--certificate", tmp_path / "clients/client/app"
        assert plain.run("produce", "orders", "--message", "1", *login, *own).code == 0
        assert "the certificate expires" in plain.run("access", "whoami", *login, *own).err
        assert "clients with certificates" in plain.run("access", "whoami", *login).err
    finally:
        server.end()
