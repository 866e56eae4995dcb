"""Which tokens of an identity provider are accepted. Each test makes one as a provider, or a stranger, would."""

import asyncio
import hmac
import json
import ssl
import threading
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from prometheus_client import CollectorRegistry

from magnetar.node import tokens_task
from magnetar.node.authorization import Caller, TokenProblem
from magnetar.node.certificates import new_authority
from magnetar.node.rpc import RpcError
from magnetar.node.settings import BrokerSettings
from magnetar.node.tokens import JwtRules, claims_of, read_keys
from magnetar.node.tokens_task import (
    FORGED_PER_S_OF_ADDRESS,
    SIGNATURES_PER_S_OF_ADDRESS,
    JwtTokens,
    KeysAccess,
    KeysUnreadable,
)
from magnetar.v1 import common_pb2
from testing.certificate_files import write_certificate

NOW_S = 1_900_000_000
RULES = JwtRules("https://id.example", "magnetar-production", 86_400.0)
CLAIMS = {"iss": RULES.issuer, "aud": RULES.audience, "sub": "ann", "exp": NOW_S + 600}
CALLER = Caller(peer="ipv4:10.0.0.1:5000")

EC = ec.generate_private_key(ec.SECP256R1())
ED = ed25519.Ed25519PrivateKey.generate()
RSA = rsa.generate_private_key(65537, 2048)


def jwks(**keys: Any) -> bytes:
    """The public parts, by id."""
    algorithms = {
        "ec": jwt.algorithms.ECAlgorithm,
        "ed": jwt.algorithms.OKPAlgorithm,
        "rsa": jwt.algorithms.RSAAlgorithm,
    }
    described = [
        {**json.loads(algorithms[key_id.partition("_")[0]].to_jwk(key.public_key())), "kid": key_id}
        for key_id, key in keys.items()
    ]
    return json.dumps({"keys": described}).encode()


def signed(key: Any = EC, algorithm: str = "ES256", key_id: str | None = "ec", **claims: Any) -> str:
    headers = {} if key_id is None else {"kid": key_id}
    return jwt.encode({**CLAIMS, **claims}, key and jwt.Key.load(key, algorithm), algorithm, headers=headers)


def write(file: Path, content: bytes | None) -> None:
    """None: there is no such file."""
    if content is None:
        file.unlink()
    else:
        file.write_bytes(content)


class Clocks:
    """`now_s`: the time of day; `clock_s`: a clock that only runs."""

    now_s = float(NOW_S)
    clock_s = 100.0


@pytest.fixture
def clocks() -> Clocks:
    return Clocks()


@pytest.fixture
def source(tmp_path: Path) -> Path:
    file = tmp_path / "jwks.json"
    file.write_bytes(jwks(ec=EC, ed=ED, rsa=RSA))
    return file


@pytest.fixture
async def provider(source: Path, clocks: Clocks) -> JwtTokens:
    tokens = JwtTokens(RULES, str(source), CollectorRegistry(), lambda: int(clocks.now_s * 1e6), lambda: clocks.clock_s)
    await tokens.read()
    return tokens


@pytest.mark.parametrize(
    ("key", "algorithm", "key_id"),
    [(EC, "ES256", "ec"), (ED, "EdDSA", "ed"), (RSA, "RS256", "rsa"), (RSA, "PS256", "rsa")],
)
async def test_a_valid_token_names_a_user(provider: JwtTokens, key: Any, algorithm: str, key_id: str) -> None:
    token = signed(key, algorithm, key_id)
    caller = await provider.identified(token, CALLER)
    assert (caller.principal, caller.ends_us, caller.peer) == ("user:ann", (NOW_S + 600) * 10**6, CALLER.peer)


def with_public_key_as_secret() -> str:
    """Accepted by servers that let the token choose its algorithm."""
    public = EC.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    text = signed("x" * 32, "HS256").rpartition(".")[0]
    return f"{text}.{urlsafe_b64encode(hmac.digest(public, text.encode(), 'sha256')).decode().rstrip('=')}"


def changed(token: str) -> str:
    header, _, signature = token.split(".")
    return f"{header}.{signed(sub='root').split('.')[1]}.{signature}"


@pytest.mark.parametrize(
    ("token", "words"),
    [
        (signed(None, "none", "newer", iat=NOW_S), "the token's algorithm is never accepted: alg=`'none'`"),
        (with_public_key_as_secret(), "the token's algorithm is never accepted"),
        (signed(RSA, "RS256", "ec"), "the token's algorithm is not that of the key"),
        (signed(RSA, "RS512", "rsa"), "the token's algorithm is never accepted"),
        (signed(ec.generate_private_key(ec.SECP256R1())), "the token's signature is wrong"),
        (changed(signed()), "the token's signature is wrong"),
        (signed(iss="https://other.example"), "another issuer"),
        (signed(aud="magnetar-test"), "another audience"),
        (signed(aud=["magnetar-test", "web"]), "another audience"),
        (signed(exp=NOW_S - 40), "the token has expired"),
        (signed(nbf=NOW_S + 40), "not valid yet"),
        (signed(exp=NOW_S + 90_000), "valid for longer"),
        (signed(iat=NOW_S - 90_000), "valid for longer"),
        (signed(sub=""), "no subject"),
        (signed(sub="ann\n"), "no subject"),
        (jwt.encode({**CLAIMS, "exp": None}, jwt.Key.load(EC, "ES256")), "not a number: exp"),
        (signed(exp=10**400), "not a number: exp"),
        (jwt.encode(CLAIMS, jwt.Key.load(EC, "ES256"), headers={"kid": "ec", "crit": ["b64"]}), "extensions"),
        (signed(key_id="other"), "the token's key is not one of"),
        (signed(key_id=None), "the token's key is not one of"),
        ("a.b.c", "the token is not a JWT"),
        ("W10.W10.", "the token is not a JWT"),
        ("mgt_1_2", "the token is not a JWT"),
    ],
)  # fmt: skip
async def test_others_are_refused(provider: JwtTokens, token: str, words: str) -> None:
    with pytest.raises(TokenProblem) as refused:
        await provider.identified(token, CALLER)
    assert words in str(refused.value)
    assert token not in str(refused.value)


async def test_a_token_counts_for_as_long_as_clocks_may_differ(provider: JwtTokens, clocks: Clocks) -> None:
    token = signed()
    for late_s in (0, 20):
        clocks.now_s = NOW_S + 600 + late_s
        assert (await provider.identified(token, CALLER)).principal == "user:ann"
    clocks.now_s = NOW_S + 640
    with pytest.raises(TokenProblem, match="expired"):
        await provider.identified(token, CALLER)


async def test_a_token_without_a_key_id_is_accepted_if_there_is_one_key(provider: JwtTokens, source: Path) -> None:
    write(source, jwks(ec=EC))
    await provider.read()
    assert (await provider.identified(signed(key_id=None), CALLER)).principal == "user:ann"


async def test_a_new_key_is_read_when_a_token_names_it(provider: JwtTokens, source: Path, clocks: Clocks) -> None:
    following = asyncio.create_task(provider.run())
    token, other = signed(key_id="ec_2"), signed(key_id="ec_3")
    clocks.clock_s += 31
    write(source, jwks(ec_2=EC))
    with pytest.raises(RpcError) as waiting:
        await provider.identified(token, CALLER)
    assert waiting.value.reason == common_pb2.ERROR_REASON_UNAVAILABLE
    async with asyncio.timeout(20):
        while True:
            try:
                assert (await provider.identified(token, CALLER)).principal == "user:ann"
                break
            except RpcError:
                await asyncio.sleep(0.01)
    with pytest.raises(TokenProblem):  # Not for each key that a stranger invents.
        await provider.identified(other, CALLER)
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)


async def test_a_token_is_not_called_wrong_while_its_key_may_be_too_new(
    provider: JwtTokens, source: Path, clocks: Clocks
) -> None:
    """The provider has a new key since the keys were read, or it does not answer."""
    newer = signed(key_id="ec_2", iat=NOW_S + 60)
    clocks.now_s += 60
    with pytest.raises(RpcError):
        await provider.identified(newer, CALLER)
    await provider.read()
    clocks.now_s += 60
    with pytest.raises(RpcError):
        await provider.identified(newer, CALLER)
    await provider.read()
    with pytest.raises(TokenProblem):
        await provider.identified(newer, CALLER)
    write(source, None)
    with pytest.raises(KeysUnreadable):
        await provider.read()
    with pytest.raises(RpcError):
        await provider.identified(signed(key_id="ec_2"), CALLER)


async def test_a_token_ends_with_its_key(provider: JwtTokens, source: Path) -> None:
    token = signed()
    await provider.identified(token, CALLER)
    write(source, jwks(rsa=RSA))
    await provider.read()
    with pytest.raises(TokenProblem):
        await provider.identified(token, CALLER)


async def test_keys_stay_if_they_cannot_be_read_again(provider: JwtTokens, source: Path) -> None:
    for content in (b"", b"{}", b'{"keys": ""}', b"[" * 60_000, b" " * 70_000):
        write(source, content)
        with pytest.raises(KeysUnreadable):
            await provider.read()
    write(source, None)
    with pytest.raises(KeysUnreadable, match="no such file"):
        await provider.read()
    assert (await provider.identified(signed(), CALLER)).principal == "user:ann"


async def test_the_metric_of_the_keys_changes_only_when_they_cannot_be_read(
    source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = CollectorRegistry()
    tokens = JwtTokens(RULES, str(source), registry, lambda: 0)
    content, seen = tokens_task._content, []

    def is_current() -> float | None:
        return registry.get_sample_value("magnetar_jwt_keys_current")

    def scraped_meanwhile(named: str, access: KeysAccess) -> bytes:
        seen.append(is_current())
        return content(named, access)

    monkeypatch.setattr(tokens_task, "_content", scraped_meanwhile)
    for _ in range(2):
        await tokens.read()
    assert (seen, is_current()) == ([0, 1], 1)
    write(source, None)
    with pytest.raises(KeysUnreadable):
        await tokens.read()
    assert is_current() == 0


async def test_one_address_cannot_use_up_all_signatures(
    provider: JwtTokens, clocks: Clocks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tokens_task, "check_signature", lambda *_: None)
    known = signed()
    await provider.identified(known, CALLER)
    for number in range(SIGNATURES_PER_S_OF_ADDRESS - 1):
        await provider.identified(signed(sub=f"user{number}"), CALLER)
    with pytest.raises(RpcError):
        await provider.identified(signed(sub="one-more"), CALLER)
    await provider.identified(known, CALLER)
    await provider.identified(signed(sub="one-more"), Caller(peer="ipv4:10.0.0.2:5000"))
    clocks.clock_s += 1
    await provider.identified(signed(sub="one-more-2"), CALLER)


async def test_forged_tokens_keep_out_no_other_user_behind_their_address(provider: JwtTokens, clocks: Clocks) -> None:
    """They use up a part of what their address has. Who was verified before never waits."""
    known, new, stranger = signed(), signed(sub="bob"), ec.generate_private_key(ec.SECP256R1())
    another, third = (replace(CALLER, peer=f"ipv4:10.0.0.1:{port}") for port in (5001, 5002))
    await provider.identified(known, CALLER)
    for number in range(FORGED_PER_S_OF_ADDRESS):
        with pytest.raises(TokenProblem, match="the token's signature is wrong"):
            await provider.identified(signed(stranger), (CALLER, another)[number % 2])
    for token, caller in ((signed(stranger), CALLER), (new, another)):  # To be tried again, which clients do.
        with pytest.raises(RpcError) as refused:
            await provider.identified(token, caller)
        assert refused.value.reason == common_pb2.ERROR_REASON_UNAVAILABLE
    assert (await provider.identified(known, CALLER)).principal == "user:ann"
    assert (await provider.identified(new, third)).principal == "user:bob"
    clocks.clock_s += 1
    assert (await provider.identified(signed(sub="eve"), CALLER)).principal == "user:eve"


async def test_several_keys_may_have_the_same_id(provider: JwtTokens, source: Path) -> None:
    second, encryption = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    keys = [{**one, "kid": "ec"} for one in json.loads(jwks(ec=EC, ec_2=second, ed=ED, ec_3=encryption))["keys"]]
    keys[-1]["use"] = "enc"
    tokens = [signed(), signed(second), signed(ED, "EdDSA")]
    for first, rejected in enumerate((signed(encryption), tokens[0])):
        write(source, json.dumps({"keys": keys[first:]}).encode())
        await provider.read()
        for token in tokens[first:]:
            assert (await provider.identified(token, CALLER)).principal == "user:ann"
        with pytest.raises(TokenProblem):
            await provider.identified(rejected, CALLER)


def test_only_public_keys_for_signatures_are_read() -> None:
    [described] = json.loads(jwks(ec=EC))["keys"]
    others = [
        {"kty": "oct", "k": "c2VjcmV0", "kid": "a"},
        {**described, "kid": "b", "use": "enc"},
        {**described, "kid": "c", "alg": "ES384"},
        {"kty": "EC", "crv": "P-256", "kid": "d"},
    ]
    weak = json.loads(jwks(rsa=rsa.generate_private_key(65537, 1024)))["keys"]
    assert list(read_keys(json.dumps({"keys": [described, *others, *weak]}).encode())) == ["ec"]


class Provider(BaseHTTPRequestHandler):
    """Serves its keys at `/keys`, and sends others there."""

    def do_GET(self) -> None:
        if self.path == "/broken-off":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n64\r\n{")
            return
        is_admitted = self.headers["Authorization"] == "Bearer account" and "urllib" not in self.headers["User-Agent"]
        if self.path == "/private" and not is_admitted:
            self.send_error(403)
            return
        content = jwks(ec=EC) if self.path in ("/keys", "/private") else b""
        self.send_response(200 if content else 302)
        self.send_header("Location", "/keys")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: Any) -> None:
        """Nothing goes to stderr."""


@pytest.fixture
def address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Of a provider on this host, whose certificate the system trusts."""
    authority = new_authority("provider", days=1)
    (tmp_path / "ca.crt").write_bytes(authority.certificate)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    monkeypatch.setenv("NO_PROXY", "*")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    folder = write_certificate(tmp_path / "tls", authority, "127.0.0.1")
    context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
    with HTTPServer(("127.0.0.1", 0), Provider) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield f"https://127.0.0.1:{server.server_address[1]}"
        server.shutdown()
        thread.join()


async def test_keys_come_by_https_from_the_named_address_only(address: str, clocks: Clocks) -> None:
    def tokens(path: str) -> JwtTokens:
        return JwtTokens(RULES, address + path, CollectorRegistry(), lambda: int(clocks.now_s * 1e6))

    provider = tokens("/keys")
    await provider.read()
    assert (await provider.identified(signed(), CALLER)).principal == "user:ann"
    with pytest.raises(KeysUnreadable, match="status=`302`"):
        await tokens("/elsewhere").read()
    with pytest.raises(KeysUnreadable, match="incomplete"):  # Else the keys would never be read again.
        await tokens("/broken-off").read()


async def test_keys_of_a_server_that_cannot_prove_who_it_is_are_not_used(
    address: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "other.crt").write_bytes(new_authority("other", days=1).certificate)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "other.crt"))
    with pytest.raises(KeysUnreadable, match="certificate verify failed"):
        await JwtTokens(RULES, f"{address}/keys", CollectorRegistry(), lambda: 0).read()


async def test_keys_come_from_a_server_with_a_private_ca_that_requires_a_token(address, monkeypatch, tmp_path):
    """The Kubernetes API server is such a server."""
    monkeypatch.delenv("SSL_CERT_FILE")
    token = tmp_path / "token"
    access = KeysAccess(str(tmp_path / "ca.crt"), str(token))
    provider = JwtTokens(RULES, f"{address}/private", CollectorRegistry(), lambda: NOW_S * 10**6, access=access)
    with pytest.raises(KeysUnreadable, match="cannot read the token file"):
        await provider.read()
    token.write_text("account\r\nX-Other: header")
    with pytest.raises(KeysUnreadable, match="one token on one line"):
        await provider.read()
    token.write_text("expired\n")
    with pytest.raises(KeysUnreadable, match="status=`403`"):
        await provider.read()
    token.write_text("account\n")
    await provider.read()
    assert (await provider.identified(signed(), CALLER)).principal == "user:ann"


def test_a_backdated_token_that_lasts_a_day_is_accepted_by_default():
    rules = JwtRules(RULES.issuer, RULES.audience, BrokerSettings(id="b").jwt_life_max_s)
    assert claims_of(signed(iat=NOW_S - 300, exp=NOW_S + 86_400), rules, NOW_S).subject == "ann"


@pytest.mark.parametrize("content", [b'{"keys": []}', b'{"keys": [{"kty": "EC", "crv": "P-521"}]}'])
async def test_a_set_without_usable_keys_withdraws_all_keys(provider: JwtTokens, source: Path, content: bytes) -> None:
    token = signed()
    await provider.identified(token, CALLER)
    write(source, content)
    with pytest.raises(KeysUnreadable, match="none of the keys"):
        await provider.read()
    with pytest.raises(RpcError):
        await provider.identified(token, CALLER)
    write(source, jwks(ec=EC))
    await provider.read()
    assert (await provider.identified(token, CALLER)).principal == "user:ann"
