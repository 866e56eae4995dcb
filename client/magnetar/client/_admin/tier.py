"""The admin API for tiered storage, which moves older segments from the bookies to an object store."""

import asyncio
from dataclasses import dataclass

from magnetar.client._admin.archives import ArchiveCalls
from magnetar.client._core.lifetime import checked_timeout
from magnetar.client._core.names import full_topic
from magnetar.client.errors import ClusterUnavailable, InvalidArgument
from magnetar.runtime.waits import Wait, reporting
from magnetar.tier.location import InvalidLocation, check_location
from magnetar.v1 import tier_pb2 as pb

POLL_FIRST_S = 0.02
POLL_S_MAX = 1.0
STALLED_S = 180.0
"""How long `offload` waits while uploads fail and make no progress. This exceeds the timeout of a single upload."""


@dataclass(frozen=True, slots=True)
class TierStatus:
    """The cluster's object store, and how much is in it.

    Attributes:
        state: `unset`, `active`, `paused`, `conflict` (a copy of the cluster has used the store) or `restored` (the
            metadata comes from a backup).
        url: The store's URL. In the state `unset`, the URL of the default store, or "" if there is none.
        store_id: The folder below the URL that holds this cluster's objects.
        waiting_bytes: The size of the segments that are due for upload.
        upload_lag_s: How long the oldest of those segments has been due.
        problems: What needs an operator's attention, with the remedies.
    """

    state: str
    url: str
    region: str
    endpoint: str
    allow_http: bool
    store_id: str
    archived_bytes: int
    objects: int
    waiting_bytes: int
    upload_lag_s: float
    problems: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class OffloadProgress:
    """The result of `offload`.

    Attributes:
        bytes: The approximate size of the messages that were not archived when the call began.
        done: Whether all of those messages are now archived.
    """

    topic: str
    bytes: int
    done: bool


class Tier(ArchiveCalls):
    """Manages the cluster's object store. Changes need the `operate` permission.

    With `dry_run`, a method makes its checks and changes nothing.
    """

    async def set(
        self, url: str, *, region: str = "", endpoint: str = "", allow_http: bool = False, dry_run: bool = False
    ) -> TierStatus:
        """Chooses the object store, after every broker has tested it. Brokers take credentials from their environment.

        Args:
            url: `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix` or `file:///folder`.
            endpoint: The address of an S3-compatible server.
            allow_http: Whether the endpoint may be unencrypted.

        Raises:
            InvalidArgument: The location is malformed or contains credentials.
            OperationRefused: A broker cannot use the store, or the cluster already has another store. To replace a
                store, pause tiering and copy the objects to the new location first.
        """
        try:
            location = pb.TierLocation(url=url, region=region, endpoint=endpoint, allow_http=allow_http)
            check_location(location)  # A secret in the URL must not reach the broker's audit log.
        except InvalidLocation as error:
            raise InvalidArgument(str(error)) from None
        except TypeError, ValueError:
            raise InvalidArgument("url, region and endpoint must be strings, and allow_http a bool") from None
        return await self._configure(pb.ConfigureTierRequest(location=location, dry_run=dry_run))

    async def status(self) -> TierStatus:
        """Returns the store's location, state, totals and problems."""
        return await self._configure(pb.ConfigureTierRequest())

    async def pause(self, *, dry_run: bool = False) -> TierStatus:
        """Stops uploads, evictions and deletions of objects. Archived messages stay readable.

        Raises:
            OperationRefused: The cluster has no store.
        """
        return await self._configure(pb.ConfigureTierRequest(pause=True, dry_run=dry_run))

    async def resume(self, *, take_over: bool = False, dry_run: bool = False) -> TierStatus:
        """Ends a pause.

        Args:
            take_over: Confirms that no other copy of this cluster uses the store. This is required in the states
                `conflict` and `restored`.

        Raises:
            OperationRefused: The store does not respond, or `take_over` is required.
        """
        request = pb.ConfigureTierRequest(take_over=True) if take_over else pb.ConfigureTierRequest(resume=True)
        request.dry_run = dry_run
        return await self._configure(request)

    async def offload(
        self, topic: str, *, wait: bool = False, dry_run: bool = False, timeout: float | None = None
    ) -> OffloadProgress:
        """Uploads all current messages of a topic, including those in open segments, whatever its policy says.

        Args:
            wait: Whether to return only when the messages are archived. Without it, the upload of a shard stops if the
                shard moves to another broker.
            timeout: The seconds to wait while uploads fail and make no progress. The default is three minutes.

        Raises:
            TopicNotFound: The topic does not exist.
            OperationRefused: The cluster has no store, tiering is paused, or this kind of topic is never offloaded.
            ClusterUnavailable: Uploads have failed for the whole timeout.
        """
        timeout_s = STALLED_S if timeout is None else checked_timeout(timeout)
        request = pb.OffloadTopicRequest(topic=full_topic(topic), dry_run=dry_run)
        first = last = await self._call("OffloadTopic", request, pb.OffloadTopicResponse)
        pause_s, stalled_s = POLL_FIRST_S, 0.0
        with reporting(lambda: Wait("the upload to the object store", last.problem)):
            while wait and not dry_run and last.end_offsets:
                if stalled_s >= timeout_s:
                    raise ClusterUnavailable(
                        f"the upload is stalled: see `magnetar tier status` (cause=`{last.problem}`)"
                    )
                await asyncio.sleep(pause_s)
                request = pb.OffloadTopicRequest(topic=last.topic, end_offsets=last.end_offsets)
                before, last = last, await self._call("OffloadTopic", request, pb.OffloadTopicResponse)
                stalled_s = stalled_s + pause_s if last.problem and last.waiting_bytes >= before.waiting_bytes else 0.0
                pause_s = min(1.5 * pause_s, POLL_S_MAX)
        return OffloadProgress(first.topic, first.waiting_bytes, not last.end_offsets)

    async def _configure(self, request: pb.ConfigureTierRequest) -> TierStatus:
        found = await self._call("ConfigureTier", request, pb.ConfigureTierResponse)
        states = {number: name.removeprefix("TIER_STATE_").lower() for name, number in pb.TierState.items()}
        return TierStatus(
            states.get(found.state, "paused") if found.state else "unset",
            found.location.url,
            found.location.region,
            found.location.endpoint,
            found.location.allow_http,
            found.store_id,
            found.archived_bytes,
            found.objects,
            found.waiting_bytes,
            found.upload_lag_s,
            tuple(found.problems),
        )
