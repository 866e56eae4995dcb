"""Authenticates Kafka clients with the cluster's tokens, or with the passwords of SCRAM users.

A client selects a mechanism and sends one or two messages. From then on, its requests have the permissions of its
token. The client may reauthenticate on the same connection before the token expires. A client that needs a login and
has none is disconnected (see `network/connection.py`).
"""

import secrets
from dataclasses import replace
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from magnetar.auth.static_tokens import is_token_id
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaConnection, KafkaRequest, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.sasl import Mechanism, SaslError, ScramServer, offered, token_in, user_in
from magnetar.metadata.model.access_records import TokenRecord
from magnetar.node.authorization import Caller, PortKind, Rule
from magnetar.node.rpc import RpcError
from magnetar.node.settings import is_loopback
from magnetar.rpc.address import split_address
from magnetar.v1 import common_pb2

if TYPE_CHECKING:
    from magnetar.auth.authorizer import AccessView

NONCE_BYTES = 18


class SaslHandler:
    """The handlers for SaslHandshake and SaslAuthenticate.

    For each connection, `_exchanges` holds the selected mechanism or the SCRAM exchange that is in progress.
    """

    def __init__(self, access: AccessView) -> None:
        self._access = access
        self._exchanges: WeakKeyDictionary[KafkaConnection, Mechanism | tuple[ScramServer, TokenRecord]] = (
            WeakKeyDictionary()
        )

    def handlers(self) -> Handlers:
        return {ApiKey.SASL_HANDSHAKE: self._handshake, ApiKey.SASL_AUTHENTICATE: self._authenticate}

    async def _handshake(self, request: KafkaRequest) -> Response:
        mechanisms = offered(is_private(request.connection))
        mechanism = mechanisms.get(request.body["mechanism"])
        if mechanism is None:
            return {"error_code": ErrorCode.UNSUPPORTED_SASL_MECHANISM, "mechanisms": list(mechanisms)}
        self._exchanges[request.connection] = mechanism
        request.connection.sends_raw_sasl = request.version == 0
        return {"mechanisms": list(mechanisms)}

    async def _authenticate(self, request: KafkaRequest) -> Response:
        connection = request.connection
        exchange = self._exchanges.pop(connection, None)
        if exchange is None:
            return _refused(ErrorCode.ILLEGAL_SASL_STATE, "no SASL mechanism was selected: send SaslHandshake first")
        message, token_id = request.body["auth_bytes"], ""
        try:
            if isinstance(exchange, tuple):
                scram, token = exchange
                token_id = token.token_id
                response = scram.last(message)
                if await self._access.token(token.token_id) != token:
                    raise SaslError("the password or token was changed or revoked during the login: use the new one")
                return self._admitted(connection, self._proven(token, connection.caller), response)
            if exchange.sends_token:
                # Loopback traffic cannot be eavesdropped on, so it counts as encrypted.
                caller = replace(connection.caller, port=PortKind.CLIENTS)
                caller = await self._access.authenticate(
                    token_in(exchange, message), caller, user_in(exchange, message)
                )
                return self._admitted(connection, caller, b"")
            scram = ScramServer(exchange, message, secrets.token_hex(NONCE_BYTES))
            token_id = scram.token_id if is_token_id(scram.token_id) else ""
            return await self._begin_scram(connection, scram)
        except SaslError as refused:
            # Records the result in the audit log.
            self._access.authorizer.decided(
                replace(connection.caller, token_id=token_id), Rule.ANYONE, None, str(refused)
            )
            return _refused(ErrorCode.SASL_AUTHENTICATION_FAILED, str(refused))
        except RpcError as refused:
            if refused.reason == common_pb2.ERROR_REASON_UNAVAILABLE:
                # If the token could not be checked, disconnect. Clients retry after a lost connection, but give up if
                # their token is reported as invalid.
                connection.disconnect(refused.message)
                return None
            return _refused(ErrorCode.SASL_AUTHENTICATION_FAILED, refused.message)

    def _proven(self, token: TokenRecord, caller: Caller) -> Caller:
        try:
            return self._access.proven(token, caller)
        except RpcError as expired:
            self._access.login_failed(caller, expired)
            raise

    async def _begin_scram(self, connection: KafkaConnection, scram: ScramServer) -> Response:
        """Looks up the token and responds to the client's first SCRAM message. Raises SaslError or RpcError."""
        token = await self._access.token(scram.token_id)
        if token is None or (token.is_password and token.name != scram.user):
            raise SaslError(
                "the user has no password for this mechanism, and the user name is not a token id: check the name, or "
                "use the part of a token before its second underscore (mgt_...)"
            )
        self._exchanges[connection] = (scram, token)
        return {"error_message": None, "auth_bytes": scram.first(token)}

    def _admitted(self, connection: KafkaConnection, caller: Caller, response: bytes) -> Response:
        connection.caller, connection.sends_raw_sasl = caller, False
        connection.on_permissions_changed()
        # The client reauthenticates before the session lifetime expires.
        return {"error_message": None, "auth_bytes": response, "session_lifetime_ms": self._access.left_ms(caller)}


def is_private(connection: KafkaConnection) -> bool:
    """Returns whether the connection cannot be eavesdropped on."""
    return connection.caller.port is PortKind.CLIENTS or is_loopback(split_address(connection.peer)[0])


def _refused(error: ErrorCode, message: str) -> Response:
    return {"error_code": error, "error_message": message, "auth_bytes": b""}
