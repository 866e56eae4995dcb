"""Refuses to cancel by an id of the peer whose message may not have arrived.

If `cancel` reported that no such message is waiting, the message would be published after its arrival.
"""

import asyncio

from magnetar.broker.geo.service import GeoReplication
from magnetar.catalog.errors import operation_refused
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.shard_history import PLAIN_IDS_END, RANGE_IDS, shard_ids
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace
from magnetar.node.rpc import RpcError
from magnetar.shard.geo.identity import first_shard_id, has_plain_ids
from magnetar.v1.geo_inspection_pb2 import CopyQuery, TopicCopy
from magnetar.v1.geo_pb2 import InspectCopyRequest, InspectCopyResponse
from magnetar.wire.names import SCHEDULE_SUFFIX

PEER_S = 3.0


async def check_arrived(topics: TopicCatalog, geo: GeoReplication, schedule: str, shard_id: int, offset: int) -> None:
    """Raises RpcError if the id, whose shard the schedule lacks, may name a message that only the peer has."""
    stored = topics.geo.namespaces.get(namespace_of(schedule))
    if stored is None or stored.record.peer not in topics.geo.peers:
        return
    role, source = stored.record, await topics.get(schedule.removesuffix(SCHEDULE_SUFFIX))
    is_own = shard_id in shard_ids(source) or 0 <= shard_id - first_shard_id(await topics.geo.instance()) < RANGE_IDS
    if is_own or not (source.geo.is_linked or source.geo.peer_origins):
        return
    remedy = f"try again when the link has caught up, or cancel it at {role.peer}"
    if not (role.is_enabled and source.geo.is_linked):
        # A plain id can belong to a schedule that was deleted here.
        may_be_missing, remedy = shard_id >= PLAIN_IDS_END or not has_plain_ids(source), f"cancel it at {role.peer}"
    elif (copy := await _describe_at_peer(geo, role, schedule)) is not None:
        may_be_missing = any(one.shard_id == shard_id and one.sent_offset <= offset for one in copy.shards)
    else:
        # A standby can have unsent messages too, from before a merge or from a failover that this cluster has missed.
        is_sender = role.is_failover or not role.is_primary or role.mode is GeoMode.ACTIVE_ACTIVE
        may_be_missing = is_sender or shard_id >= PLAIN_IDS_END
    if may_be_missing:
        raise operation_refused(
            f"the message may not have arrived from {role.peer}, so nothing was cancelled: {remedy} "
            f"(topic=`{schedule}` id=`{shard_id}:{offset}`)"
        )


async def _describe_at_peer(geo: GeoReplication, role: GeoNamespace, topic: str) -> TopicCopy | None:
    """Returns None if the peer does not respond."""
    try:
        async with asyncio.timeout(PEER_S):
            await geo.control.check_original(role.namespace)
            connection, sender = await geo.connections.to(role)
            query = CopyQuery(topic=topic, describe=True)
            request = InspectCopyRequest(namespace=role.namespace, sender=sender, query=query)
            return (await connection.call("InspectCopy", request, InspectCopyResponse)).facts.topic
    except RpcError, TimeoutError:
        return None
