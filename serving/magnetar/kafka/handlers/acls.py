"""Handles the requests that list, create and delete ACLs. `protocol/acls.py` says which of them are grants.

Every change of a grant goes through the native `ChangeGrant` handler with the client's identity. A client can therefore
grant and revoke the same permissions through Kafka's API as with `magnetar access`.
"""

from collections import defaultdict
from dataclasses import replace
from functools import partial
from itertools import chain

from magnetar.auth.acl_records import may_create
from magnetar.auth.acl_validation import ACCESS_IS_OFF, UnsupportedAcl
from magnetar.auth.grants import allowing
from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import operation_refused
from magnetar.kafka.handlers.native_admin import NativeCalls
from magnetar.kafka.protocol.acls import Acl, acl_of, acls_of, matches, record_of
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.access_codec import grant_to_message
from magnetar.metadata.model.access_records import AccessMode, AclOperation, AclRecord, GrantRecord, ResourceType
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context
from magnetar.v1 import access_pb2
from magnetar.wire.names import InvalidName

Records = list[GrantRecord | AclRecord]
ByUser = dict[str, dict[Acl, Records]]


class AclRequests:
    """The handlers for DescribeAcls, CreateAcls and DeleteAcls."""

    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker
        self._acls = broker.admin.grants.acls
        self._namespace = broker.settings.kafka_namespace

    def handlers(self) -> Handlers:
        return {
            ApiKey.DESCRIBE_ACLS: self._describe_acls,
            ApiKey.CREATE_ACLS: self._create_acls,
            ApiKey.DELETE_ACLS: self._delete_acls,
        }

    async def _manageable(self, context: Context, *, to_revoke: bool = False) -> ByUser:
        """Reads the ACLs that the caller may manage, each with its stored ACLs or single-action grants."""
        found: ByUser = defaultdict(lambda: defaultdict(list))
        grants = await self._broker.admin.grants.manageable_grants(context, to_revoke=to_revoke)
        async for grant in in_slices(grants, 200):
            for acl, action in acls_of(grant, self._namespace):
                found[acl.principal][acl].append(replace(grant, actions=frozenset({action})))
        async for record in in_slices(await self._acls.manageable(context, to_revoke=to_revoke), 200):
            if (stored := acl_of(record, self._namespace)) is not None:
                found[stored.principal][stored].append(record)
        return found

    async def _describe_acls(self, request: KafkaRequest) -> Response:
        async def describe(context: Context) -> Message:
            by_resource = defaultdict(list)
            for acl in await _matching(request.body, await self._manageable(context)):
                by_resource[acl.resource_type, acl.resource_name, acl.pattern_type].append(acl.message())
            return {"resources": [acls[0] | {"acls": acls} for acls in by_resource.values()]}

        return {"resources": []} | await NativeCalls(request, self._broker.authorizer).outcome(describe)

    async def _create_acls(self, request: KafkaRequest) -> Response:
        calls, creations = NativeCalls(request, self._broker.authorizer), request.body["creations"]
        if self._broker.access.mode is AccessMode.OFF:
            refusal = {"error_code": ErrorCode.SECURITY_DISABLED, "error_message": ACCESS_IS_OFF}
            return {"results": [refusal] * len(creations)}
        ranked = [(self._rank(creation), number) async for number, creation in in_slices(enumerate(creations))]
        results = {
            number: await calls.outcome(partial(self._create, request, creations[number]))
            async for _, number in in_slices(sorted(ranked))
        }
        return {"results": [results[number] for number in range(len(creations))]}

    def _rank(self, creation: Message) -> int:
        """Returns the place of an ACL in the order of creation.

        ACLs that restrict their principal come first, because a grant would allow every group until then. Grants come
        next, because `_is_included` may rely on them.
        """
        try:
            record = record_of(creation, self._namespace)
        except UnsupportedAcl, InvalidName:
            return 0
        if isinstance(record, GrantRecord):
            return 1
        return 0 if record.restricts else 2

    async def _create(self, request: KafkaRequest, creation: Message, context: Context) -> None:
        record = record_of(creation, self._namespace)
        if isinstance(record, GrantRecord):
            with request.context.auditing(creation):
                await self._change(record, context, revoke=False)
        elif may_create(record, context) or not self._is_included(record, context):
            with request.context.auditing(creation):
                await self._acls.create(record, context)

    def _is_included(self, acl: AclRecord, context: Context) -> bool:
        """Returns whether the ACL adds no permission. Such an ACL is accepted even if it cannot be stored."""
        if acl.resource_type is ResourceType.CLUSTER:
            return acl.operation is AclOperation.IDEMPOTENT_WRITE
        if acl.restricts or acl.operation not in (AclOperation.DESCRIBE, AclOperation.DESCRIBE_CONFIGS):
            return False
        topics = Resource(f"{acl.namespace}/{acl.pattern}")
        context.check(Rule.GRANTS, topics)
        return allowing(self._broker.access.grants_of(acl.principal), Rule.TOPIC, topics) is not None

    async def _delete_acls(self, request: KafkaRequest) -> Response:
        calls, results = NativeCalls(request, self._broker.authorizer), []
        outcome = await calls.outcome(self._read_to_revoke)
        known: ByUser = outcome.pop("known", {})
        async for acl_filter in in_slices(request.body["filters"]):
            deleted = []
            async for acl in in_slices(await _matching(acl_filter, known)):
                result = await calls.outcome(partial(self._delete, request, acl, known[acl.principal][acl]))
                if "error_code" not in result:
                    del known[acl.principal][acl]
                deleted.append(acl.message() | result)
            results.append(outcome | {"matching_acls": deleted})
        return {"filter_results": results}

    async def _read_to_revoke(self, context: Context) -> Message:
        return {"known": await self._manageable(context, to_revoke=True)}

    async def _delete(self, request: KafkaRequest, acl: Acl, records: Records, context: Context) -> None:
        """Deletes the records of an ACL, except grants that also apply to topics that Kafka clients cannot see."""
        for record in records:
            if isinstance(record, AclRecord):
                with request.context.auditing(acl.message()):
                    await self._acls.delete(record, context)
        grants = [record for record in records if isinstance(record, GrantRecord)]
        is_topic = acl.resource_type == ResourceType.TOPIC
        wider = [grant for grant in grants if is_topic and not grant.topics.startswith(f"{self._namespace}/")]
        for grant in grants:
            if grant not in wider:
                with request.context.auditing(acl.message()):
                    await self._change(grant, context, revoke=True)
        if wider:
            raise operation_refused(
                "the ACL comes from a grant that also applies to other namespaces: revoke it with `magnetar access "
                f"revoke` (principal=`{wider[0].principal}` topics=`{wider[0].topics}`)"
            )

    async def _change(self, grant: GrantRecord, context: Context, *, revoke: bool) -> None:
        change = access_pb2.ChangeGrantRequest(grant=grant_to_message(grant), revoke=revoke)
        await self._broker.admin.grants.change_grant(change, context)


async def _matching(acl_filter: Message, known: ByUser) -> list[Acl]:
    user = acl_filter["principal_filter"]
    candidates = chain.from_iterable(known.values()) if user is None else known.get(user, ())
    return [acl async for acl in in_slices(candidates, 1_000) if matches(acl_filter, acl)]
