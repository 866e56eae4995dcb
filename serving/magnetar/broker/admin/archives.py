"""Admin handlers that verify the archive of a topic, and restore a topic from an archive."""

from __future__ import annotations

from collections.abc import Mapping

from magnetar.broker.tier.jobs import ArchiveJobs, Work
from magnetar.broker.tier.restore_task import RestoreParts, TopicRestore
from magnetar.broker.tier.verification import AbortedOffsets, Verification
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.ledger.client import LedgerClient
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.node.rpc import Context, RpcError, UnaryHandler, invalid_argument, parse
from magnetar.runtime.supervisor import Supervisor
from magnetar.schema_registry.errors import SchemaProblem
from magnetar.tier.discovery import AmbiguousTopic, NotArchived
from magnetar.tier.location import InvalidLocation
from magnetar.tier.objects import DamagedObject
from magnetar.tier.store import StoreError
from magnetar.v1 import archive_pb2 as pb
from magnetar.v1 import common_pb2

REQUEST_BYTES_MAX = 16 << 10


class ArchiveAdmin:
    def __init__(
        self, parts: RestoreParts, ledgers: LedgerClient, background: Supervisor, aborted: AbortedOffsets
    ) -> None:
        self._aborted = aborted
        self._parts = parts
        self._ledgers = ledgers
        self._jobs = ArchiveJobs(background)

    def methods(self) -> Mapping[str, UnaryHandler]:
        return {"VerifyArchive": self.verify, "RestoreTopic": self.restore}

    async def verify(self, data: bytes, _context: Context) -> bytes:
        request, parts = parse(pb.VerifyArchiveRequest, data), self._parts
        topic, replaces = topic_name(request.topic), request.accept_loss and not request.dry_run

        async def work(report: pb.ArchiveReport) -> None:
            records = ClusterRecords(parts.metadata, parts.keyspace)
            verification = Verification(parts.tier, records, self._ledgers, parts.rng, report, replaces, self._aborted)
            await verification.run((await parts.topics.read(topic)).record)

        return pb.VerifyArchiveResponse(report=await self._poll(data, work)).SerializeToString()

    async def restore(self, data: bytes, _context: Context) -> bytes:
        request = parse(pb.RestoreTopicRequest, data)
        request.topic, request.source_topic = topic_name(request.topic), topic_name(request.source_topic)
        report = await self._poll(data, lambda report: TopicRestore(self._parts, request, report).run())
        return pb.RestoreTopicResponse(report=report).SerializeToString()

    async def _poll(self, request: bytes, work: Work) -> pb.ArchiveReport:
        if len(request) > REQUEST_BYTES_MAX:
            raise invalid_argument(f"the request has more than {REQUEST_BYTES_MAX} bytes: check the URL")
        try:
            return await self._jobs.poll(request, work)
        except (InvalidLocation, AmbiguousTopic) as error:
            raise invalid_argument(str(error)) from None
        except NotArchived as error:
            raise RpcError(common_pb2.ERROR_REASON_TOPIC_NOT_FOUND, str(error)) from None
        except (DamagedObject, DamagedRecord) as error:
            raise RpcError(common_pb2.ERROR_REASON_ARCHIVE_DAMAGED, str(error)) from None
        except SchemaProblem as error:
            raise operation_refused(f"a schema of the topic cannot be restored: {error}") from None
        except StoreError as error:
            raise operation_refused(
                "the object store cannot be used: check its address and the brokers' credentials, and run the command "
                f"again (cause=`{error}`)"
            ) from None
