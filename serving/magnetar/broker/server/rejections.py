"""Translates the errors of a broker's components into the errors that their callers receive."""

from magnetar.catalog.errors import rpc_error_of
from magnetar.catalog.geo_roles import NotPrimary
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.repair.rebalance.computing import ComputationFailed
from magnetar.repair.rebalance.requests import InvalidOperation
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.replicated import ChangeAtStandby
from magnetar.v1 import common_pb2


def rejection_of(error: Exception) -> RpcError | None:
    """Returns the error for the caller, or None if the error is unexpected."""
    if isinstance(error, InvalidOperation | ComputationFailed):
        return RpcError(common_pb2.ERROR_REASON_REFUSED, str(error))
    return _of_registry(error) if isinstance(error, SchemaProblem) else rpc_error_of(error)


def _of_registry(problem: SchemaProblem) -> RpcError:
    if problem.code is RegistryCode.INCOMPATIBLE:
        return RpcError(common_pb2.ERROR_REASON_SCHEMA_MISMATCH, problem.message)
    if isinstance(problem, ChangeAtStandby):
        # Older clients would retry NOT_PRIMARY. Newer ones recognise the error by the primary's address.
        refused = NotPrimary(problem.message, problem.primary)
        refused.reason = common_pb2.ERROR_REASON_INVALID_ARGUMENT
        return refused
    if problem.code is RegistryCode.NOT_READY:
        return unavailable(problem.message)
    return invalid_argument(problem.message)
