"""Lets native clients list and change the stored ACLs of Kafka's, with the permissions that Kafka's tools need."""

from dataclasses import asdict, replace

from magnetar.auth.acl_records import AclRecords, needed_to_create, needed_to_manage
from magnetar.auth.acl_validation import ACCESS_IS_OFF
from magnetar.auth.authorizer import AccessView
from magnetar.auth.grants import topics_cover
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.metadata.model.access_records import AccessMode, AclOperation, AclRecord, ResourceType
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context, invalid_argument
from magnetar.v1 import access_pb2 as pb


class KafkaAclAdmin:
    """`namespace` is that of Kafka's clients. The methods raise RpcError or MetadataUnavailable."""

    def __init__(self, records: AclRecords, view: AccessView, namespace: str, *, serves_kafka: bool) -> None:
        self._records = records
        self._view = view
        self._namespace = namespace
        self._serves_kafka = serves_kafka

    def page(self, request: pb.ListGrantsRequest, size: int, context: Context) -> pb.ListGrantsResponse:
        """Lists the ACLs that the caller may manage. Markers are included, because a copy needs them too."""
        topic = request.topic and topic_name(request.topic)
        known = (replace(acl, namespace=self._namespace) if acl.is_marker else acl for acl in self._view.known_acls())
        found = {
            key: acl
            for acl in known
            if request.principal in ("", acl.principal) and (not topic or _applies_to(acl, topic))
            if (key := self._records.key(acl)) > request.after and context.allows(*needed_to_manage(acl))
        }
        keys = sorted(found)[:size]
        acls = [pb.KafkaAcl(**asdict(found[key])) for key in keys]
        return pb.ListGrantsResponse(kafka_acls=acls, more=len(found) > size, last=keys[-1] if keys else "")

    async def change(self, acl: AclRecord, request: pb.ChangeKafkaAclRequest, context: Context) -> None:
        """Stores or deletes an ACL. The caller must have checked the ACL."""
        if request.revoke and acl.is_marker:
            raise invalid_argument(
                "the principal would get access to all groups: revoke all of its permissions instead, with "
                f"`magnetar access revoke {acl.principal}`"
            )
        if not request.revoke and self._view.mode is AccessMode.OFF:
            raise operation_refused(ACCESS_IS_OFF)
        context.check(*(needed_to_manage if request.revoke else needed_to_create)(acl))
        if acl.restricts and not (self._serves_kafka and acl.namespace == self._namespace):
            # Groups and transactional ids have no namespace, so the administrator of another one would reach them all.
            context.check(Rule.OPERATE, Resource())
        if not request.dry_run:
            await (self._delete if request.revoke else self._records.create)(acl, context)

    async def _delete(self, acl: AclRecord, context: Context) -> None:
        """Deletes an ACL only if it exists, because a deletion can leave a marker."""
        if acl in await self._records.manageable(context, acl.principal, to_revoke=True):
            await self._records.delete(acl, context)


def _applies_to(acl: AclRecord, topic: str) -> bool:
    if acl.resource_type is ResourceType.CLUSTER:
        return acl.operation is AclOperation.CREATE and topics_cover(f"{acl.namespace}/*", topic)
    return acl.resource_type is ResourceType.TOPIC and topics_cover(f"{acl.namespace}/{acl.pattern}", topic)
