"""Lets Kafka requests use the handlers of the native admin API, so that both protocols apply the same checks."""

import asyncio
from collections.abc import Awaitable, Callable

from magnetar.auth.acl_validation import UnsupportedAcl
from magnetar.catalog.errors import rpc_error_of
from magnetar.kafka.protocol.apis import KafkaRequest, Message
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.node.authorization import Authorizer
from magnetar.node.rpc import Context, RpcError
from magnetar.v1 import common_pb2
from magnetar.wire.names import InvalidName

RESPONSE_S = 30.0
"""The maximum duration of a request."""

_ERRORS = {
    common_pb2.ERROR_REASON_NOT_AUTHORIZED: ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
    common_pb2.ERROR_REASON_INVALID_ARGUMENT: ErrorCode.INVALID_REQUEST,
    common_pb2.ERROR_REASON_REFUSED: ErrorCode.POLICY_VIOLATION,
}
"""The error codes for permanent failures. Clients retry after all other errors."""


class NativeCalls:
    """Runs the parts of one Kafka request as native admin calls of the same caller."""

    def __init__(self, request: KafkaRequest, authorizer: Authorizer) -> None:
        self._request = request
        self._authorizer = authorizer
        self._due_s = request.due_s(RESPONSE_S)

    async def outcome(self, call: Callable[[Context], Awaitable[Message | None]]) -> Message:
        """Checks the permission that the API requires and runs `call`. Returns its result, or the error fields."""
        authorizer = self._authorizer
        try:
            if problem := self._request.why_refused():
                raise RpcError(common_pb2.ERROR_REASON_NOT_AUTHORIZED, problem)
            if asyncio.get_running_loop().time() >= self._due_s:
                raise TimeoutError
            async with asyncio.timeout_at(self._due_s):
                context = Context(self._request.connection.caller, authorizer.authorize, decided=authorizer.decided)
                return await call(context) or {}
        except (UnsupportedAcl, InvalidName) as error:
            return {"error_code": ErrorCode.INVALID_REQUEST, "error_message": str(error)}
        except TimeoutError:
            problem = "the request timed out and may have been applied: try again"
            return {"error_code": ErrorCode.REQUEST_TIMED_OUT, "error_message": problem}
        except Exception as error:
            refused = rpc_error_of(error)
            if refused is None:
                raise
            code = _ERRORS.get(refused.reason, ErrorCode.REQUEST_TIMED_OUT)
            return {"error_code": code, "error_message": refused.message}
