"""Where a client finds its cluster, whom it trusts, and what it shows: arguments, a context, variables."""

from pathlib import Path

import pytest

from magnetar.client import InvalidArgument, connect
from magnetar.client._transport.broker_error import UNAUTHENTICATED, BrokerError
from magnetar.client._transport.contexts import ClientContext, client_context
from magnetar.client._transport.credentials import Credentials, TokenSource, credentials
from magnetar.node.certificates import KeyPair, new_authority
from testing.certificate_files import write_certificate

SECRET = "mgt_1_marked-secret"


@pytest.fixture(scope="module")
def authority() -> KeyPair:
    return new_authority("test", days=1)


@pytest.fixture
def folder(tmp_path: Path, authority: KeyPair) -> Path:
    """Has a context and all files that it names."""
    write_certificate(tmp_path / "operator", authority, "127.0.0.1")
    (tmp_path / "ca.crt").write_bytes(authority.certificate)
    (tmp_path / "token").write_text(f"{SECRET}\n")
    (tmp_path / "client.toml").write_text(
        'server = "b:1"\nca = "ca.crt"\ntoken_file = "token"\ncertificate = "operator"\n'
    )
    return tmp_path


async def test_a_context_names_files_beside_it(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MAGNETAR_CONTEXT", str(folder / "client.toml"))
    monkeypatch.setenv("MAGNETAR_SERVER", "other:1")
    found = client_context(None)
    assert found.server == "b:1"
    own = credentials(None, None, None, None, found)
    assert own.tls is not None
    assert own.tls.roots == (folder / "ca.crt").read_bytes()
    assert own.tls.key == (folder / "operator/tls.key").read_bytes()
    assert own.token is not None
    assert await own.token.current() == SECRET


def test_a_token_that_a_variable_names_does_not_go_to_the_cluster_of_a_context(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "other.toml").write_text('server = "b:1"\nca = "ca.crt"\n')
    monkeypatch.setenv("MAGNETAR_TOKEN_FILE", str(folder / "token"))
    assert client_context(None).token_file is not None
    assert client_context(folder / "other.toml").token_file is None


def test_a_client_that_needs_no_context_does_not_fail_for_it(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as the console of a standalone, which knows its server."""
    monkeypatch.setenv("MAGNETAR_CONTEXT", str(folder / "gone.toml"))
    connect("127.0.0.1:1", tls=False)
    for needed in ({"tls": False}, {"servers": "127.0.0.1:1"}):
        with pytest.raises(InvalidArgument, match=r"gone\.toml"):
            connect(**needed)  # type: ignore[arg-type]


def test_a_token_switches_tls_on(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "ca.crt"))
    assert credentials(None, None, SECRET, None, ClientContext()).tls is not None
    assert credentials(None, None, None, None, ClientContext()) == Credentials()


def test_the_folder_of_a_certificate_names_the_authority_too(folder: Path, authority: KeyPair) -> None:
    (folder / "ca.crt").rename(folder / "operator/ca.crt")
    own = credentials(None, None, None, folder / "operator", ClientContext())
    assert own.tls is not None
    assert own.tls.roots == authority.certificate


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"token": SECRET, "tls": False}, "leave out tls=False"),
        ({"token": Path("missing")}, "cannot read the token: no such file or directory (token= file=`missing`"),
        ({"token": f"secrets/{SECRET}"}, "pass token=Path"),
        ({"token": f"{SECRET} {SECRET}"}, "this is not a token: a token has at most"),
        ({"token": SECRET.encode()}, "a function that returns one (type=`bytes`"),
        ({"certificate": "missing"}, "cannot use the certificate: no such file or directory"),
        ({"context": "missing"}, "cannot read the context: no such file or directory (context= file=`missing`"),
    ],
)
def test_what_cannot_be_used_is_refused_before_anything_is_tried(arguments: dict[str, object], words: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        connect("localhost:1", **arguments)
    assert words in str(refused.value)
    assert SECRET not in str(refused.value)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (f'token = "{SECRET}"', "a context can have only the keys server, ca, token_file, certificate"),
        (f"token_file = {SECRET}", "a context must be a TOML file"),
        ("ca = 3", "a value in a context must be a string"),
        ('token_file = "missing"', "no such file or directory (token_file in "),
    ],
)
def test_a_wrong_context_is_refused_with_its_name_and_without_its_secrets(folder: Path, text: str, words: str) -> None:
    file = folder / "wrong.toml"
    file.write_text(text)
    with pytest.raises(InvalidArgument) as refused:
        connect(context=file)
    assert words in str(refused.value)
    assert str(file) in str(refused.value)
    assert SECRET not in str(refused.value)


async def test_a_file_is_read_again_and_its_last_token_stays_while_it_is_replaced(folder: Path) -> None:
    file = folder / "token"
    source = TokenSource(file)
    file.write_text("newer")
    assert await source.current() == "newer"
    file.write_text("")
    assert await source.current() == "newer"
    file.unlink()
    assert await source.instead_of("newer") == "newer"
    assert SECRET not in repr(Credentials(token=source))


async def test_a_function_is_asked_once_and_again_when_its_token_was_refused() -> None:
    tokens = iter(["first", "second"])
    source = TokenSource(lambda: next(tokens))
    assert [await source.current(), await source.current()] == ["first", "first"]
    assert await source.instead_of("first") == "second"
    assert await source.instead_of("first") == "second"  # Refused at the same time.


async def test_a_function_may_be_a_coroutine() -> None:
    async def ask() -> str:
        return "first"

    assert await TokenSource(ask).current() == "first"


async def test_a_function_that_fails_is_named_at_once_and_waited_for_later() -> None:
    responses = iter(["first"])
    source = TokenSource(lambda: next(responses, None) or 1 // 0)
    assert await source.current() == "first"
    with pytest.raises(BrokerError, match="ZeroDivisionError") as later:
        await source.instead_of("first")
    assert not later.value.final
    with pytest.raises(BrokerError, match="ZeroDivisionError") as at_once:
        await TokenSource(lambda: 1 // 0).current()
    assert at_once.value.reason == UNAUTHENTICATED


@pytest.mark.parametrize("token", [f"{SECRET}\n", f" {SECRET}\r\n", lambda: f"{SECRET}\n"])
async def test_a_token_may_end_with_the_line_break_that_a_command_printed(token) -> None:
    assert await TokenSource(token).current() == SECRET
