"""The limit policies of namespaces and principals, and their stored form.

Limits are stored apart from the other policies, because a namespace's administrator may change the other policies but
must not be able to raise the namespace's limits.
"""

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from magnetar.metadata.model.codec import parse_record
from magnetar.v1 import limits_pb2

NAMESPACE = "namespace"
PRINCIPAL = "principal"
EACH = "*"
"""The name under which the default limits are stored. Every namespace or principal inherits them."""

LIMIT_NAMES = tuple(field.name for field in limits_pb2.LimitPolicy.DESCRIPTOR.fields)

LimitPolicy: TypeAlias = Mapping[str, int]
"""The limits that are set, by name. A value of 0 means no limit, and overrides an inherited limit."""


class Scope(NamedTuple):
    """A namespace or a principal to which limits apply. `kind` is NAMESPACE or PRINCIPAL."""

    kind: str
    name: str

    @property
    def parent(self) -> Scope:
        """The scope from which this scope inherits the limits that it does not set."""
        return Scope(self.kind, EACH)


def limits_from_message(message: limits_pb2.LimitPolicy) -> LimitPolicy:
    return {field.name: value for field, value in message.ListFields()}


def encode_limits(policy: LimitPolicy) -> bytes:
    return limits_pb2.LimitPolicy(**policy).SerializeToString(deterministic=True)


def decode_limits(data: bytes) -> LimitPolicy:
    """Decodes a stored policy. Raises DamagedRecord."""
    return limits_from_message(parse_record(limits_pb2.LimitPolicy, data))
