"""Validation of names in requests, and the errors that are returned to clients.

This is the only module that translates internal exceptions into RPC errors.
"""

from magnetar.catalog.internal_topics import KAFKA_GROUPS, TRANSACTION_IDS
from magnetar.ledger.errors import LedgerError
from magnetar.managed_log.errors import ArchiveDamaged, LogError, LogReleased, OffsetTrimmed
from magnetar.metadata.backends.etcd_channel import Exhausted
from magnetar.metadata.cluster.shards import ClaimLost, OutcomeUnknown, OwnershipLost, StaleChange
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.v1 import common_pb2
from magnetar.wire.names import InvalidName, TopicName, check_name

RETRY_AFTER_MS = 100
"""The retry delay suggested to clients for problems that are usually brief."""


def topic_name(text: str) -> str:
    """Normalizes a topic name from a request to `tenant/namespace/topic`. Raises RpcError(INVALID_ARGUMENT)."""
    try:
        return str(TopicName.parse(text))
    except InvalidName as error:
        raise invalid_argument(str(error)) from None


def topic_of_shard(text: str) -> str:
    """Like `topic_name`, but also accepts an internal topic. Used when another broker names the topic of a shard."""
    return text if text in (KAFKA_GROUPS, TRANSACTION_IDS) else topic_name(text)


def namespace_name(text: str) -> str:
    """Normalizes a namespace to `tenant/namespace`. An empty name stays empty. Raises RpcError(INVALID_ARGUMENT)."""
    if not text:
        return ""
    tenant, slash, name = text.partition("/")
    if not slash:
        raise invalid_argument(f"invalid namespace: use the form tenant/namespace (namespace=`{text[:300]}`)")
    return f"{checked_name('tenant', tenant)}/{checked_name('namespace', name)}"


def checked_name(kind: str, value: str) -> str:
    """Validates and returns the name of a subscription, producer or consumer. Raises RpcError(INVALID_ARGUMENT)."""
    try:
        return check_name(kind, value)
    except InvalidName as error:
        raise invalid_argument(str(error)) from None


class NameNotFound(RpcError):
    """There is no such topic, or the topic has no such subscription."""

    def __init__(self, topic: str, subscription: str = "", meant: str = "") -> None:
        kind = "subscription" if subscription else "topic"
        reason = (
            common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND if subscription else common_pb2.ERROR_REASON_TOPIC_NOT_FOUND
        )
        listing = f"subscriptions list {topic}" if subscription else "topics list"
        remedy = f"did you mean {meant}?" if meant else f"create it, or choose one that `magnetar {listing}` shows"
        named = f"topic=`{topic}`" + (f" subscription=`{subscription}`" if subscription else "")
        super().__init__(reason, f"the {kind} does not exist: {remedy} {named}")
        self.topic = topic
        self.subscription = subscription


def topic_not_found(topic: str) -> RpcError:
    return NameNotFound(topic)


def topic_being_deleted(topic: str) -> RpcError:
    return RpcError(
        common_pb2.ERROR_REASON_TOPIC_NOT_FOUND,
        "the topic is being deleted: use another topic, or recreate it when the deletion has finished "
        f"(topic=`{topic}`)",
    )


def topic_being_restored(topic: str) -> RpcError:
    return RpcError(
        common_pb2.ERROR_REASON_TOPIC_NOT_FOUND,
        "the topic is being restored: wait for the restore, or run its command again if it was interrupted "
        f"(topic=`{topic}`)",
    )


def topic_being_merged(topic: str) -> RpcError:
    """Unlike a missing topic, this makes producers and consumers wait."""
    return RpcError(
        common_pb2.ERROR_REASON_UNAVAILABLE,
        "the deletion of the topic is being undone: wait for the restore, or run its command again if it was "
        f"interrupted (topic=`{topic}`)",
        retry_after_ms=RETRY_AFTER_MS,
    )


def subscription_not_found(topic: str, name: str) -> RpcError:
    return NameNotFound(topic, name)


def already_exists(kind: str, name: str) -> RpcError:
    return RpcError(
        common_pb2.ERROR_REASON_ALREADY_EXISTS,
        f"the {kind} exists already: use it, delete it, or choose another name ({kind}=`{name}`)",
    )


def too_many_changes(kind: str, name: str) -> RpcError:
    return unavailable(
        f"too many concurrent changes to this {kind}: try again ({kind}=`{name}`)", retry_after_ms=RETRY_AFTER_MS
    )


def not_owner(shard_id: int, owner: str = "", why: str = "another broker serves this shard") -> RpcError:
    return RpcError(
        common_pb2.ERROR_REASON_NOT_OWNER,
        f"{why}: resolve the topic again (shard=`{shard_id}` owner=`{owner or 'unknown'}`)",
        owner=owner,
        retry_after_ms=0 if owner else RETRY_AFTER_MS,
    )


def shard_sealed(shard_id: int) -> RpcError:
    return RpcError(
        common_pb2.ERROR_REASON_WRONG_SHARD,
        f"the shard was split or merged, and new shards have replaced it: resolve the topic again (shard=`{shard_id}`)",
    )


def operation_refused(message: str) -> RpcError:
    """Returns an error that tells an operator why a request cannot be carried out."""
    return RpcError(common_pb2.ERROR_REASON_REFUSED, message)


def geo_conflict(message: str) -> RpcError:
    """Returns an error that stops the replication of a topic or namespace until an operator resolves the conflict."""
    return RpcError(common_pb2.ERROR_REASON_GEO_CONFLICT, message)


def rpc_error_of(error: Exception) -> RpcError | None:
    """Returns the RPC error for an operational failure that any request can hit, or None if the exception is a bug."""
    if isinstance(error, RpcError):
        return error
    if isinstance(error, OffsetTrimmed):
        return RpcError(common_pb2.ERROR_REASON_OFFSET_TRIMMED, f"{error}: continue at the start of the log")
    if isinstance(error, ArchiveDamaged):
        return RpcError(common_pb2.ERROR_REASON_ARCHIVE_DAMAGED, str(error))
    if isinstance(error, LogReleased):
        return RpcError(
            common_pb2.ERROR_REASON_NOT_OWNER, f"{error}: resolve the topic again", retry_after_ms=RETRY_AFTER_MS
        )
    if isinstance(error, ClaimLost | OwnershipLost | StaleChange | OutcomeUnknown | LogError | LedgerError | Exhausted):
        return unavailable(str(error), retry_after_ms=RETRY_AFTER_MS)
    if isinstance(error, MetadataError):
        return unavailable(
            f"the metadata store does not respond: check that it is running, then try again (cause=`{error}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )
    return None


def is_operational(error: Exception) -> bool:
    """Returns whether the error has an outside cause, such as an outage, and is therefore not a bug."""
    return rpc_error_of(error) is not None


def is_unavailable(error: Exception) -> bool:
    """Returns whether the error will pass once the metadata store and the bookies respond again."""
    refused = rpc_error_of(error)
    return refused is not None and refused.reason == common_pb2.ERROR_REASON_UNAVAILABLE
