"""Authenticates HTTP requests by a token, sent either as a Bearer token or as the password of Basic authentication."""

import base64
import binascii
from typing import TYPE_CHECKING

from magnetar.http_api.formats import HttpRequest
from magnetar.node.authorization import ANONYMOUS, Caller, PortKind, bearer_token
from magnetar.node.rpc import Context, RpcError
from magnetar.node.settings import is_loopback
from magnetar.v1 import common_pb2

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker


async def context_of(broker: Broker, request: HttpRequest, contents: str, *, trusts_loopback: bool = False) -> Context:
    """Authenticates the caller and returns the request's context. Raises RpcError, which may name `contents`.

    Args:
        trusts_loopback: Whether a client on this machine may do without TLS, because nobody can eavesdrop on it.
    """
    authorizer, host = broker.authorizer, request.peer.rpartition(":")[0]
    is_private = request.is_encrypted or (trusts_loopback and is_loopback(f"[{host}]" if ":" in host else host))
    port = PortKind.CLIENTS if is_private else PortKind.PLAIN
    caller = Caller(ANONYMOUS, request.peer, port, f"{request.method} {request.path.partition('/')[0]}")
    if broker.access.is_enforced and not is_private:
        raise RpcError(
            common_pb2.ERROR_REASON_NOT_AUTHORIZED,
            f"access control is enforced, so {contents} are not sent in plain text: use https",
        )
    authorizer.check_current()
    if token := _token(request.authorization):
        caller = await authorizer.authenticate(token, caller)
    return Context(caller, authorizer.authorize, decided=authorizer.decided, administered=authorizer.administered)


def _token(authorization: str) -> str:
    kind, _, value = authorization.partition(" ")
    if kind.lower() != "basic":
        return bearer_token([("authorization", authorization)])
    try:
        return base64.b64decode(value, validate=True).decode().partition(":")[2]
    except binascii.Error, UnicodeDecodeError:
        return ""
