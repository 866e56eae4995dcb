"""Validates the names that applications supply."""

from magnetar.client.errors import InvalidArgument
from magnetar.wire.filters import Filter, InvalidFilter, Where, filter_of
from magnetar.wire.names import InvalidName, TopicName, check_name


def full_topic(topic: str) -> str:
    """The topic as `tenant/namespace/topic`. Raises InvalidArgument."""
    if not isinstance(topic, str):
        raise InvalidArgument(f"a topic must be a str (type=`{type(topic).__name__}`)")
    try:
        return str(TopicName.parse(topic))
    except InvalidName as error:
        raise InvalidArgument(str(error)) from None


def checked_name(kind: str, name: str) -> str:
    """Returns the name. Raises InvalidArgument if it is invalid."""
    if not isinstance(name, str):
        raise InvalidArgument(f"the name of a {kind} must be a str (type=`{type(name).__name__}`)")
    try:
        return check_name(kind, name)
    except InvalidName as error:
        raise InvalidArgument(str(error)) from None


def checked_namespace(namespace: str) -> str:
    """Returns the namespace as `tenant/namespace`. Raises InvalidArgument if it is invalid."""
    tenant, slash, name = namespace.partition("/") if isinstance(namespace, str) else ("", "", "")
    if not slash:
        raise InvalidArgument(f"a namespace must be tenant/namespace, such as public/default (namespace=`{namespace}`)")
    if name.count("/") == 1:
        raise InvalidArgument(f"this is the name of a topic: pass its namespace, {namespace.rpartition('/')[0]}")
    return f"{checked_name('tenant', tenant)}/{checked_name('namespace', name)}"


def checked_filter(where: Where | None) -> Filter:
    """Returns a subscription's filter in its sorted form. Raises InvalidArgument."""
    try:
        return filter_of(where)
    except InvalidFilter as error:
        raise InvalidArgument(str(error)) from None
