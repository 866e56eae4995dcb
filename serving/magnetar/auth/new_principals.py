"""Holds back grants, ACLs and limits for the kinds of principals that older brokers could not remove again."""

from magnetar.catalog.errors import operation_refused
from magnetar.metadata.cluster.feature_level import feature_blocker
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import MORE_PRINCIPALS
from magnetar.metadata.store import MetadataStore
from magnetar.node.authorization import CERTIFICATE_PREFIX, GROUP_PREFIX


async def check_storable_principal(store: MetadataStore, keyspace: Keyspace, principal: str) -> None:
    """Raises RpcError if the feature level does not allow records for the principal, or MetadataUnavailable."""
    is_new = principal.startswith((CERTIFICATE_PREFIX, GROUP_PREFIX))
    if is_new and (blocker := await feature_blocker(store, keyspace, MORE_PRINCIPALS)):
        raise operation_refused(f"certificates and groups cannot be principals yet: {blocker}")
