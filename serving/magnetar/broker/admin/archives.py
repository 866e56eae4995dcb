"""Admin handlers that verify the archive of a topic, and restore a topic from an archive."""

from magnetar.broker.tier.hidden_topic import RestoreParts
from magnetar.broker.tier.jobs import ArchiveJobs, Work
from magnetar.broker.tier.restore_task import TopicRestore
from magnetar.broker.tier.verification import AbortedOffsets, Verification
from magnetar.catalog.companion_topics import unrestorable
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.ledger.client import LedgerClient
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument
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
    """A job is audited once, when it starts, because it can make changes and then fail or lose its client."""

    def __init__(
        self, parts: RestoreParts, ledgers: LedgerClient, background: Supervisor, aborted: AbortedOffsets
    ) -> None:
        self._aborted = aborted
        self._parts = parts
        self._ledgers = ledgers
        self._jobs = ArchiveJobs(background)

    @rpc("VerifyArchive", needs=Rule.OPERATE, changes=Changes.REPORTED)
    async def verify(self, request: pb.VerifyArchiveRequest, context: Context) -> pb.VerifyArchiveResponse:
        parts = self._parts
        topic, replaces = topic_name(request.topic), request.accept_loss and not request.dry_run

        async def work(report: pb.ArchiveReport) -> None:
            if replaces:
                context.audit(request)
            records = ClusterRecords(parts.metadata, parts.keyspace)
            verification = Verification(parts.tier, records, self._ledgers, parts.rng, report, replaces, self._aborted)
            await verification.run((await parts.topics.read(topic)).record)

        return pb.VerifyArchiveResponse(report=await self._poll(request, work))

    @rpc("RestoreTopic", needs=Rule.OPERATE, changes=Changes.REPORTED)
    async def restore(self, request: pb.RestoreTopicRequest, context: Context) -> pb.RestoreTopicResponse:
        request.topic, request.source_topic = topic_name(request.topic), topic_name(request.source_topic)
        if problem := unrestorable(request.source_topic, request.topic):
            raise operation_refused(problem)

        async def work(report: pb.ArchiveReport) -> None:
            context.audit(request)
            with self._parts.metrics.measuring(report, dry_run=request.dry_run):
                await TopicRestore(self._parts, request, report).run()

        return pb.RestoreTopicResponse(report=await self._poll(request, work))

    async def _poll(self, request: pb.VerifyArchiveRequest | pb.RestoreTopicRequest, work: Work) -> pb.ArchiveReport:
        if request.ByteSize() > REQUEST_BYTES_MAX:
            raise invalid_argument(f"the request has more than {REQUEST_BYTES_MAX} bytes: check the URL")
        try:
            return await self._jobs.poll(request.SerializeToString(), work)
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
