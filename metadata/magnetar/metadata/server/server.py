"""The `magnetar metadata` server, which serves the etcd v3 API from one unreplicated SQLite database.

Everything in a response is synced to disk before the response is sent. Requests that are queued together share one sync
(see `sqlite_engine`). Leases are reset to their full TTL after a restart and after the process was suspended. History
is compacted automatically (see `retention`). The rest of the API returns UNIMPLEMENTED: members, users, roles,
snapshots, hashes and defragmentation.
"""

import asyncio
import secrets
import shutil
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

import structlog
from google.protobuf.message import Message
from prometheus_client import CollectorRegistry

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends.sqlite_engine import DiskFull, SqliteEngine
from magnetar.metadata.backends.sqlite_tables import Revision, Tables
from magnetar.metadata.server import checks
from magnetar.metadata.server.errors import EtcdReason, RequestRejected
from magnetar.metadata.server.evaluation import run_compact, run_delete, run_put, run_range, run_txn
from magnetar.metadata.server.metrics import ServerMetrics
from magnetar.metadata.server.retention import Retention
from magnetar.metadata.server.watch_stream import WatchStream
from magnetar.metadata.server.watches import Watches, take_page
from magnetar.metadata.store import LeaseExpired, MetadataError, MetadataUnavailable
from magnetar.node.authorization import Authorizer, Rule
from magnetar.node.rpc import Context, ServerStream, Service, parse
from magnetar.node.server import InternalPort, RunningServer, check_free, serve

DATABASE_NAME = "metadata.sqlite"
API_VERSION = "3.5.0"
"""The version of etcd's API, for clients that check it."""
MEMBER_NAME = "magnetar"
LEASE_TTL_S_MIN = 1
LEASE_TTL_S_MAX = 9_000_000_000
LEASES_MAX = 100_000
STREAMS_MAX = 4096
"""The maximum number of watch streams and, separately, of keep-alive streams."""
PROGRESS_EVERY_S = 600.0
PROGRESS_EVERY_REVISIONS = 250
"""A busy store reports progress sooner, because a watch that reconnects reads all revisions since its last report."""
HOUSEKEEPING_EVERY_S = 5.0
RECEIVED_BYTES_MAX = checks.REQUEST_BYTES_MAX + (512 << 10)
_OPTIONS = {"grpc.max_receive_message_length": RECEIVED_BYTES_MAX, "grpc.max_send_message_length": -1}

log = structlog.get_logger("magnetar.metadata")
T = TypeVar("T")
MessageT = TypeVar("MessageT", bound=Message)


class MetadataServer:
    """An etcd-compatible metadata server. Create it with `open`; it serves until `stop` is called."""

    port = 0
    address = ""
    internal_address = ""

    def __init__(
        self, watches: Watches, engine: SqliteEngine, registry: CollectorRegistry, retention: Retention
    ) -> None:
        self._watches = watches
        self._engine = engine
        self.is_open = False
        """Whether the server has an open port (`node/open_ports.py`), which blocks a raise of the feature level."""
        self._retention = retention
        self._streams: set[WatchStream] = set()
        self._stream_counts = {"watch": 0, "keep_alive": 0}
        self._problem = ""
        self._servers: list[RunningServer] = []
        self._housekeeper: asyncio.Task[None] | None = None
        self._metrics = ServerMetrics(registry)
        self._metrics.watch(
            {
                ("revision", "Revision of the store"): lambda: watches.revision,
                ("compacted_revision", "Oldest revision that can be read"): lambda: watches.compacted,
                ("watches", "Open watches"): lambda: watches.total,
                ("leases", "Live leases"): lambda: len(engine.leases),
            }
        )

    @classmethod
    async def open(
        cls,
        data_dir: Path,
        listen: str,
        registry: CollectorRegistry,
        *,
        advertised_address: str = "",
        clock: Callable[[], float] | None = None,
        retention: Retention | None = None,
        authorizer: Authorizer | None = None,
        internal: InternalPort | None = None,
        per_host_max: int = 0,
        is_open: bool = False,
    ) -> Self:
        """Opens or creates the database in `data_dir` and starts serving it.

        Either `listen` or `internal` may be omitted.

        Args:
            listen: The plaintext address as `host:port`. Port 0 selects any free port.
            authorizer: Checks the callers of the `internal` port.

        Raises:
            MetadataError: The database cannot be opened. The one-line message tells the operator what to change.
            rpc.ListenError: The server cannot listen on an address. The message has the same form.
        """
        for address in (listen, "" if internal is None else internal.listen):
            if address:
                await asyncio.to_thread(check_free, address)
        watches = Watches()
        try:
            await asyncio.to_thread(data_dir.mkdir, parents=True, exist_ok=True)
        except OSError as error:
            raise MetadataError(
                f"cannot create the data directory: choose another one: data_dir=`{data_dir}` error=`{error.strerror}`"
            ) from error
        engine = await SqliteEngine.open(data_dir / DATABASE_NAME, watches, serving=True, clock=clock)
        watches.compacted = engine.opened.compacted
        server = cls(watches, engine, registry, retention or Retention())
        server.is_open = is_open
        try:
            await server._start(listen, advertised_address, authorizer, internal, per_host_max)
        except BaseException:
            await engine.close()
            raise
        log.warning(
            "serving metadata from a single database that is not replicated: back up data_dir, or use etcd",
            data_dir=str(data_dir), address=server.address, revision=watches.revision, leases=len(engine.leases),
        )  # fmt: skip
        return server

    async def stop(self, grace_s: float = 1.0) -> None:
        """Closes the streams, gives running calls `grace_s` seconds, and closes the database.

        All data is durable when this returns.
        """
        if self._housekeeper is not None:
            self._housekeeper.cancel()
        for stream in self._streams:
            stream.end()
        await asyncio.gather(*(server.stop(grace_s) for server in self._servers))
        await self._engine.close()

    def problems(self) -> list[str]:
        """Returns the reasons why the server cannot serve, if any. A database error requires a process restart."""
        return [problem for problem in (self._engine.broken, self._problem) if problem]

    async def until_broken(self) -> str:
        """Waits until the database fails and returns the reason."""
        return await self._engine.until_broken()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.stop()

    async def _start(
        self,
        listen: str,
        advertised_address: str,
        authorizer: Authorizer | None,
        internal: InternalPort | None,
        per_host_max: int,
    ) -> None:
        await self._measure()
        services = self._services()
        if listen:
            self._servers.append(
                await serve(services, listen, options=_OPTIONS, authorizer=authorizer, per_host_max=per_host_max)
            )
            self.port = self._servers[0].port
            self.address = advertised_address or f"{listen.rpartition(':')[0]}:{self.port}"
        if internal is not None:
            assert authorizer is not None, "an authorizer is required to check client certificates"
            server, self.internal_address = await internal.serve(
                services, authorizer, options=_OPTIONS, per_host_max=per_host_max
            )
            self._servers.append(server)
            self.port, self.address = self.port or server.port, self.address or self.internal_address
        self._housekeeper = asyncio.create_task(self._keep_house(), name="metadata-housekeeping")

    def _services(self) -> list[Service]:
        unary: dict[str, Callable[[bytes], Awaitable[Message | bytes]]] = {
            "Range": self._range,
            "Put": self._put,
            "DeleteRange": self._delete_range,
            "Txn": self._txn,
            "Compact": self._compact,
            "LeaseGrant": self._lease_grant,
            "LeaseRevoke": self._lease_revoke,
            "LeaseTimeToLive": self._lease_time_to_live,
            "LeaseLeases": self._lease_leases,
            "MemberList": self._member_list,
            "Alarm": self._alarm,
            "Status": self._status,
        }
        methods: dict[str, Any] = {name: self._counted(name, response) for name, response in unary.items()}
        methods |= {"Watch": self._watch, "LeaseKeepAlive": self._lease_keep_alive}
        return [
            Service(
                service,
                {method.name: methods[method.name] for method in service.methods},
                dict.fromkeys((method.name for method in service.methods), Rule.STORE),
            )
            for service in pb.DESCRIPTOR.services_by_name.values()
        ]

    def _counted(self, name: str, respond: Callable[[bytes], Awaitable[Message | bytes]]) -> Any:
        async def call(data: bytes, context: Context) -> bytes:
            with self._metrics.request(name):
                response = await respond(data)
                return response if isinstance(response, bytes) else response.SerializeToString()

        return call

    def _header(self, revision: int | None = None) -> pb.ResponseHeader:
        opened = self._engine.opened
        return pb.ResponseHeader(
            cluster_id=opened.cluster_id,
            member_id=opened.member_id,
            revision=self._watches.revision if revision is None else revision,
            raft_term=opened.term,
        )

    async def _ask(
        self, run: Callable[[Tables], T], *, writes: bool = False, on_commit: Callable[[T], None] | None = None
    ) -> T:
        """Returns the result of `run` once it is durable. Raises RequestRejected."""
        try:
            return await self._engine.ask(run, writes=writes, on_commit=on_commit)
        except RequestRejected:
            raise
        except DiskFull:
            raise RequestRejected(EtcdReason.NO_SPACE) from None
        except MetadataUnavailable:
            raise RequestRejected(
                EtcdReason.DATABASE_FAILED if self._engine.broken else EtcdReason.TOO_MANY_REQUESTS
            ) from None
        except MetadataError:
            raise RequestRejected(EtcdReason.STOPPED) from None

    # KV. Responses are serialized in the engine's thread, so that a large response does not block the event loop.

    async def _range(self, data: bytes) -> bytes:
        request = parse(pb.RangeRequest, data)
        checks.check_range(request)
        return await self._ask(lambda tables: self._filled(run_range(tables, request)))

    async def _put(self, data: bytes) -> bytes:
        request = parse(pb.PutRequest, data)
        checks.check_put(request)
        checks.check_size(data)
        return await self._ask(lambda tables: self._filled(run_put(tables, request)), writes=True)

    async def _delete_range(self, data: bytes) -> bytes:
        request = parse(pb.DeleteRangeRequest, data)
        checks.check_delete(request)
        checks.check_size(data)
        return await self._ask(lambda tables: self._filled(run_delete(tables, request)), writes=True)

    async def _txn(self, data: bytes) -> bytes:
        request = parse(pb.TxnRequest, data)
        checks.check_txn(request)
        writes = not checks.is_read_only(request)
        if writes:
            checks.check_size(data)
        return await self._ask(lambda tables: self._filled(run_txn(tables, request)), writes=writes)

    async def _compact(self, data: bytes) -> bytes:
        request = parse(pb.CompactionRequest, data)
        response = await self._ask(
            lambda tables: self._filled(run_compact(tables, request)),
            writes=True,
            on_commit=lambda _: self._note_compaction(request.revision),
        )
        if request.physical:
            await self._sweep()
        return response

    def _filled(self, response: Any) -> bytes:
        header = response.header
        opened = self._engine.opened
        header.cluster_id, header.member_id, header.raft_term = opened.cluster_id, opened.member_id, opened.term
        return bytes(response.SerializeToString())

    def _note_compaction(self, revision: int) -> None:
        self._watches.compacted = max(self._watches.compacted, revision)

    # Watch.

    async def _watch(self, stream: ServerStream) -> None:
        with self._counted_stream("watch"):
            watch_stream = WatchStream(stream, self._watches, self._read_page, self._header)
            self._streams.add(watch_stream)
            try:
                await watch_stream.run()
            finally:
                self._streams.discard(watch_stream)

    async def _read_page(self, first: int) -> list[Revision] | None:
        def read(tables: Tables) -> list[Revision] | None:
            if first < tables.compacted:
                return None
            with closing(tables.revisions(first)) as revisions:
                return take_page(revisions)

        return await self._ask(read)

    # Lease.

    async def _lease_grant(self, data: bytes) -> Message:
        request = parse(pb.LeaseGrantRequest, data)
        if request.ttl > LEASE_TTL_S_MAX:
            raise RequestRejected(EtcdReason.LEASE_TTL_TOO_LARGE)
        if len(self._engine.leases) >= LEASES_MAX:
            raise RequestRejected(EtcdReason.TOO_MANY_REQUESTS)
        ttl_s = max(request.ttl, LEASE_TTL_S_MIN)
        lease_id = request.id or 1 + secrets.randbelow((1 << 63) - 1)

        def grant(tables: Tables) -> int:
            if lease_id in tables.leases:
                raise RequestRejected(EtcdReason.LEASE_EXISTS)
            return tables.grant_lease(ttl_s, lease_id)

        await self._ask(grant, writes=True, on_commit=lambda granted: self._engine.add_lease(granted, ttl_s))
        return pb.LeaseGrantResponse(header=self._header(), id=lease_id, ttl=ttl_s)

    async def _lease_revoke(self, data: bytes) -> Message:
        request = parse(pb.LeaseRevokeRequest, data)
        if request.id not in self._engine.leases:
            raise RequestRejected(EtcdReason.LEASE_NOT_FOUND)
        try:
            await self._engine.revoke_lease(request.id)
        except MetadataUnavailable:
            raise RequestRejected(EtcdReason.DATABASE_FAILED) from None
        return pb.LeaseRevokeResponse(header=self._header())

    async def _lease_keep_alive(self, stream: ServerStream) -> None:
        with self._counted_stream("keep_alive"):
            while (data := await stream.read()) is not None:
                with self._metrics.request("LeaseKeepAlive"):
                    request = parse(pb.LeaseKeepAliveRequest, data)
                    # Build the header first, so that a renewal never carries a revision at which the lease is already
                    # deleted.
                    response = pb.LeaseKeepAliveResponse(header=self._header(), id=request.id)
                    try:
                        response.ttl = int(self._engine.keep_alive(request.id))
                    except LeaseExpired:
                        response.ttl = 0
                    except MetadataError:
                        raise RequestRejected(EtcdReason.STOPPED) from None
                await stream.write(response.SerializeToString())

    async def _lease_time_to_live(self, data: bytes) -> Message:
        request = parse(pb.LeaseTimeToLiveRequest, data)
        keys = await self._ask(lambda tables: tables.keys_of_lease(request.id) if request.keys else [])
        remaining_s = self._engine.leases.remaining_s(request.id, self._engine.clock())
        if remaining_s is None:
            return pb.LeaseTimeToLiveResponse(header=self._header(), id=request.id, ttl=-1)
        granted_s = int(self._engine.leases.ttl_s(request.id))
        return pb.LeaseTimeToLiveResponse(
            header=self._header(), id=request.id, ttl=int(remaining_s), granted_ttl=granted_s, keys=keys
        )

    async def _lease_leases(self, data: bytes) -> Message:
        parse(pb.LeaseLeasesRequest, data)
        leases = (pb.LeaseStatus(id=lease_id) for lease_id in self._engine.leases.by_deadline())
        return pb.LeaseLeasesResponse(header=self._header(), leases=leases)

    # Cluster and Maintenance: only the calls that clients need to check the server.

    async def _member_list(self, data: bytes) -> Message:
        parse(pb.MemberListRequest, data)
        urls = [f"http://{self.address}"] if self.address != self.internal_address else []
        urls += [f"https://{self.internal_address}"] if self.internal_address else []
        member = pb.Member(id=self._engine.opened.member_id, name=MEMBER_NAME, client_urls=urls, is_open=self.is_open)
        return pb.MemberListResponse(header=self._header(), members=[member])

    async def _alarm(self, data: bytes) -> Message:
        request = parse(pb.AlarmRequest, data)
        if request.action == pb.AlarmRequest.ALARM_ACTION_ACTIVATE:
            raise RequestRejected(EtcdReason.UNIMPLEMENTED)
        return pb.AlarmResponse(header=self._header())

    async def _status(self, data: bytes) -> Message:
        parse(pb.StatusRequest, data)
        size_bytes, in_use_bytes = await self._measure()
        header = self._header()
        return pb.StatusResponse(
            header=header,
            version=API_VERSION,
            db_size_bytes=size_bytes,
            db_size_in_use_bytes=in_use_bytes,
            db_size_quota_bytes=size_bytes + shutil.disk_usage(self._engine.path.parent).free,
            leader=header.member_id,
            raft_index=header.revision,
            raft_applied_index=header.revision,
            raft_term=header.raft_term,
            errors=self.problems(),
        )

    # Housekeeping.

    async def _keep_house(self) -> None:
        clock = self._engine.clock
        progress_at, reported = clock() + PROGRESS_EVERY_S, self._watches.revision
        while True:
            await asyncio.sleep(HOUSEKEEPING_EVERY_S)
            if clock() >= progress_at or self._watches.revision - reported >= PROGRESS_EVERY_REVISIONS:
                progress_at, reported = clock() + PROGRESS_EVERY_S, self._watches.revision
                for stream in self._streams:
                    stream.send_progress()
            try:
                await self._measure()
                await self._compact_history()
            except RequestRejected as error:
                log.warning("housekeeping of the metadata database failed", error=error.message)
            except Exception:
                log.exception("housekeeping of the metadata database failed")
                self._problem = "housekeeping failed: restart the process; its log has the details"
                return

    async def _compact_history(self) -> None:
        """Compacts the history that falls outside the retention limits."""
        watches = self._watches
        revision = self._retention.compact_at(
            self._engine.clock(), watches.revision, watches.written_bytes, watches.compacted
        )
        if revision is not None:
            await self._ask(
                lambda tables: tables.compact(max(revision, tables.compacted)),
                writes=True,
                on_commit=lambda _: self._note_compaction(revision),
            )
        await self._sweep()

    async def _sweep(self) -> None:
        """Deletes compacted versions in small steps, so that no request waits long."""
        while await self._ask(lambda tables: tables.sweep(), writes=True):
            pass

    async def _measure(self) -> tuple[int, int]:
        size_bytes, in_use_bytes = await self._ask(lambda tables: tables.size_bytes())
        self._metrics.size.set(size_bytes)
        self._metrics.size_in_use.set(in_use_bytes)
        return size_bytes, in_use_bytes

    @contextmanager
    def _counted_stream(self, kind: str) -> Iterator[None]:
        if self._stream_counts[kind] >= STREAMS_MAX:
            raise RequestRejected(EtcdReason.TOO_MANY_REQUESTS)
        self._stream_counts[kind] += 1
        try:
            with self._metrics.stream(kind):
                yield
        finally:
            self._stream_counts[kind] -= 1
