"""The part of `client.admin.tier` that verifies archives and restores topics from them."""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from magnetar.client._core.names import full_topic
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import InvalidArgument
from magnetar.v1 import archive_pb2 as pb
from magnetar.v1.tier_pb2 import TierLocation

OnProgress = Callable[[int, int], object]


@dataclass(frozen=True, slots=True)
class ArchiveReport:
    """The result of verifying an archive or of restoring a topic.

    Attributes:
        topic: The full name of the verified or restored topic.
        objects: The number of objects with messages.
        messages: The number of messages, including the lost ones.
        size_bytes: The stored size of the messages.
        damaged_objects: The number of objects that were found missing or damaged.
        replaced_objects: The number of missing or damaged objects that a verification has replaced.
        lost_messages: The number of messages in missing or damaged objects for which there is no intact copy.
        problems: Up to 100 descriptions of damaged objects, and of messages that may be missing.
        reset_settings: The former value of each setting that a restore has reset, or None if it was inherited.
    """

    topic: str
    objects: int
    messages: int
    size_bytes: int
    damaged_objects: int
    replaced_objects: int
    lost_messages: int
    problems: tuple[str, ...]
    reset_settings: Mapping[str, str | None] = field(default_factory=dict, compare=False)


class ArchiveCalls(AdminCalls):
    """The calls that verify and restore archives.

    A broker does the work while the client polls for the result. The client's timeout applies to each poll, so a call
    as a whole has no time limit.
    """

    async def verify(
        self, topic: str, *, accept_loss: bool = False, dry_run: bool = False, on_progress: OnProgress | None = None
    ) -> ArchiveReport:
        """Reads all archived messages of a topic, and checks their checksums and that none is missing.

        Args:
            accept_loss: Replaces the damaged objects with the copy on the bookies. Messages without such a copy are
                permanently marked as lost, and consumers skip them.
            on_progress: Called with the number of objects done and their total number. It must not block.

        Returns:
            The report. Damage does not raise an error.

        Raises:
            TopicNotFound: The topic does not exist.
            OperationRefused: The store cannot be used, or an object has to be replaced while tiering is paused.
        """
        request = pb.VerifyArchiveRequest(topic=full_topic(topic), accept_loss=accept_loss, dry_run=dry_run)
        return await self._follow("VerifyArchive", request, pb.VerifyArchiveResponse, on_progress)

    async def restore(
        self,
        url: str | os.PathLike[str],
        topic: str,
        *,
        as_topic: str | None = None,
        id: int | None = None,
        description: int | None = None,
        accept_loss: bool = False,
        region: str = "",
        endpoint: str = "",
        allow_http: bool = False,
        dry_run: bool = False,
        on_progress: OnProgress | None = None,
    ) -> ArchiveReport:
        """Creates a topic from an archive, by copying the objects into this cluster's own store.

        Offsets, publish times, partitions and schema ids are kept, but subscriptions and producers are not. The topic
        appears when it is complete. If the call is interrupted, repeat it to continue.

        Args:
            url: The store with the archive, as in `set`, or the path of a folder. The brokers must be able to read it.
            topic: The topic's name in the archive.
            as_topic: The name of the new topic, if it differs.
            id: Selects the topic if several have had this name. `magnetar.archive.list_topics` returns the ids.
            description: An archive holds numbered snapshots of the topic's metadata, called descriptions. This selects
                one by its number. The default is the newest.
            accept_loss: Restores the topic without the messages that are missing or damaged.
            dry_run: Reads and verifies the whole archive, and creates nothing.
            on_progress: The same as in `verify`.

        Returns:
            What was restored, and what was lost.

        Raises:
            TopicNotFound: The archive has no such topic or description.
            InvalidArgument: An argument is invalid, or several topics match.
            AlreadyExists: The cluster has a topic with the new name.
            ArchiveDamaged: An object is missing or damaged.
            OperationRefused: A store cannot be used, or this cluster uses one of the archive's schema ids for a
                different schema.
        """
        request = pb.RestoreTopicRequest(
            topic=full_topic(topic if as_topic is None else as_topic),
            source=location_of(url, region, endpoint, allow_http),
            source_topic=full_topic(topic),
            source_created_us=checked_number("id", id),
            description=checked_number("description", description),
            accept_loss=accept_loss,
            dry_run=dry_run,
        )
        return await self._follow("RestoreTopic", request, pb.RestoreTopicResponse, on_progress)

    async def _follow(
        self,
        method: str,
        request: pb.VerifyArchiveRequest | pb.RestoreTopicRequest,
        response: type[pb.VerifyArchiveResponse | pb.RestoreTopicResponse],
        on_progress: OnProgress | None,
    ) -> ArchiveReport:
        """Repeats the request until its job is done. The broker delays each response, so no pause is needed."""
        request.job_id, found = os.urandom(16), pb.ArchiveReport()
        while not found.done:
            answer: pb.VerifyArchiveResponse | pb.RestoreTopicResponse = await self._call(method, request, response)
            found = answer.report
            if on_progress is not None:
                on_progress(found.objects, found.objects_total)
        damage = found.damaged_objects, found.replaced_objects, found.lost_messages, tuple(found.problems)
        reset = {name: value or None for name, value in sorted(found.reset_settings.items())}
        return ArchiveReport(found.topic, found.objects, found.messages, found.size_bytes, *damage, reset)


def location_of(url: str | os.PathLike[str], region: str, endpoint: str, allow_http: bool) -> TierLocation:
    """Returns the location of a store, given its URL or the path of its folder. Raises InvalidArgument."""
    try:
        text = url if isinstance(url, str) and (not url or ":/" in url) else Path(os.path.abspath(url)).as_uri()
        return TierLocation(url=text, region=region, endpoint=endpoint, allow_http=allow_http)
    except TypeError, ValueError:
        raise InvalidArgument("url, region and endpoint must be strings, and allow_http a bool") from None


def checked_number(name: str, value: int | None) -> int | None:
    if value is not None and (type(value) is not int or not 0 <= value < 1 << 64):
        raise InvalidArgument(f"{name} must be a number that `magnetar tier list URL` shows ({name}=`{value!r:.40}`)")
    return value
