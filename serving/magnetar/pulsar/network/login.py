"""Checks the first command of a connection, and the tokens with which a client logs in and stays logged in."""

from dataclasses import replace

from magnetar.node.authorization import Authorizer, Caller, PortKind, Rule
from magnetar.node.settings import is_loopback
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.rpc.address import split_address
from magnetar.rpc.version import VERSION
from magnetar.wire.pulsar import commands_pb2 as pb

PROTOCOL_VERSION = 19
OLDEST_VERSION = 12
"""Older clients lack commands that the listener sends. Current releases of the Rust client announce this version."""
TOKEN = "token"
CHALLENGE = pb.Reauthentication(
    proof=pb.Reauthentication.Proof(method=TOKEN, credential=b"PulsarAuthRefresh"), protocol_version=PROTOCOL_VERSION
)
"""Asks a client for its current token."""


async def log_in(authorizer: Authorizer, caller: Caller, hello: pb.Hello) -> Caller:
    """Returns who the client is. Raises Refusal or RpcError.

    As in HTTP requests, a password is taken for a token. A client with any other kind of credential stays who it is:
    the holder of its certificate, or anonymous.
    """
    if hello.protocol_version < OLDEST_VERSION:
        reason = f"the client is too old: upgrade it (protocol=`{hello.protocol_version}` min=`{OLDEST_VERSION}`)"
        raise Refusal(reason, ErrorCode.UNSUPPORTED_VERSION)
    if hello.proxied_principal:
        raise Refusal("Pulsar's proxy is not supported: connect to the brokers, or set pulsar_relay_listen")
    if hello.method == TOKEN:
        caller = await _identified(authorizer, caller, hello.credential)
    elif hello.method == "basic":
        caller = await _identified(authorizer, caller, hello.credential.partition(b":")[2])
    if not caller.has_credentials and (problem := authorizer.authorize(caller, Rule.DESCRIBE, None)):
        authorizer.decided(caller, Rule.DESCRIBE, None, problem)
        raise Refusal("the cluster requires a token: use token authentication", ErrorCode.NOT_AUTHENTICATED)
    return caller


async def renew(authorizer: Authorizer, caller: Caller, answer: pb.Reauthentication) -> Caller:
    """Returns the caller with the lifetime of its new token. Raises Refusal or RpcError."""
    anonymous = Caller(peer=caller.peer, port=caller.port, method=caller.method)
    renewed = await _identified(authorizer, anonymous, answer.proof.credential)
    if renewed.principal != caller.principal:
        raise Refusal("the new token belongs to another principal: connect again", ErrorCode.NOT_AUTHENTICATED)
    return renewed


def welcome(hello: pb.Hello, message_bytes_max: int) -> pb.Welcome:
    return pb.Welcome(
        server_version=f"Magnetar {VERSION}",
        protocol_version=min(hello.protocol_version, PROTOCOL_VERSION),
        message_bytes_max=message_bytes_max,
        abilities=pb.Welcome.Abilities(watches_topics=True, counts_without_creating=True),
    )


async def _identified(authorizer: Authorizer, caller: Caller, token: bytes) -> Caller:
    if is_loopback(split_address(caller.peer)[0]):  # Loopback traffic cannot be eavesdropped on.
        caller = replace(caller, port=PortKind.CLIENTS)
    return await authorizer.authenticate(token.decode(errors="replace").strip(), caller)
