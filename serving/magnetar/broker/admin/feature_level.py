"""Admin handler for the cluster's feature level, which determines the newer features that brokers may use."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from magnetar.auth.open_gateways import EXPIRY_S
from magnetar.broker.health.plaintext import open_servers
from magnetar.catalog.errors import operation_refused
from magnetar.metadata.cluster.access_mode import read_mode
from magnetar.metadata.cluster.feature_level import EnabledFeatures, raise_level, read_versions
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import FEATURE_LEVELS, NEWEST_LEVEL, SAFE_DEFAULTS, Versions
from magnetar.metadata.model.undo import UndoSettings, encode_undo
from magnetar.metadata.outage import read_or_recall
from magnetar.metadata.store import MetadataStore, Put, absent
from magnetar.node.authorization import Rule
from magnetar.node.declarations import rpc
from magnetar.node.rpc import Context
from magnetar.v1 import admin_pb2 as pb


class LevelAdmin:
    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        features: EnabledFeatures,
        has_session: Callable[[], bool],
        open_gateways: Callable[[], Awaitable[list[str]]],
        now_us: Callable[[], int],
    ) -> None:
        self._now_us = now_us
        self._open_gateways = open_gateways
        self._features = features
        self._has_session = has_session
        self._store = store
        self._keyspace = keyspace

    @rpc("ClusterLevel", needs=Rule.DESCRIBE, changes=lambda request: request.raise_it, to_change=Rule.OPERATE)
    async def cluster_level(self, request: pb.ClusterLevelRequest, _context: Context) -> pb.ClusterLevelResponse:
        """Reports or raises the feature level.

        Any client may read the level, because the clients of 0.6.0 check it before they use a feature.
        """
        # A lower level may have been raised meanwhile, and clients do not retry if a feature is missing.
        known = Versions(NEWEST_LEVEL, {}) if self._features.level == NEWEST_LEVEL and not request.raise_it else None
        read = partial(read_versions, self._store, self._keyspace)
        versions = await read_or_recall(read, lambda: known, has_session=self._has_session())
        possible, outdated = versions.possible_level, versions.too_old(NEWEST_LEVEL)
        old_bookies = versions.old_bookies(NEWEST_LEVEL)
        if request.raise_it:
            if possible == versions.level and (outdated or old_bookies):
                role = "brokers" if outdated else "bookies"
                raise operation_refused(
                    f"the feature level cannot be raised yet: upgrade these {role} first "
                    f"({role}=`{', '.join(outdated or old_bookies)}`)"
                )
            if versions.level < FEATURE_LEVELS[SAFE_DEFAULTS] <= possible:
                await self._check_no_open_ports()
                if not request.dry_run:
                    await self._enable_undo()
            if not request.dry_run:
                await raise_level(self._store, self._keyspace, possible)
            versions = replace(versions, level=possible)
        return pb.ClusterLevelResponse(
            level=versions.level,
            possible_level=possible,
            features=versions.enabled(),
            outdated_brokers=outdated,
            outdated_bookies=old_bookies,
        )

    async def _enable_undo(self) -> None:
        """Gives an upgraded cluster the undo settings of a new one, unless an operator has chosen any."""
        key = self._keyspace.undo()
        await self._store.txn([absent(key)], [Put(key, encode_undo(UndoSettings(since_us=self._now_us())))])

    async def _check_no_open_ports(self) -> None:
        """Refuses a level at which a running server would not start again."""
        is_enforced = await read_mode(self._store, self._keyspace) is AccessMode.ENFORCE
        gateways = await self._open_gateways()
        if servers := await open_servers(self._store, self._keyspace, is_enforced=is_enforced, gateways=gateways):
            wait = f", and wait {EXPIRY_S:g} s" if gateways else ""
            raise operation_refused(
                f"the feature level cannot be raised yet, because other hosts can use {servers} without TLS and a "
                "login: enable TLS, also to the metadata store, and `magnetar access mode enforce`, or restart these "
                f"servers with --insecure{wait}"
            )
