"""Copies the archived objects of a shard into the folder of a restored shard."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from dataclasses import replace

from magnetar.broker.tier.jobs import add_damage
from magnetar.broker.tier.replacements import ensure_writable, placeholders, salvaged, store_verified
from magnetar.catalog.errors import operation_refused
from magnetar.managed_log.offloading import beginning_with
from magnetar.managed_log.tier_access import TierAccess
from magnetar.metadata.model.records import Archive
from magnetar.tier.objects import DamagedObject, ObjectBuilder
from magnetar.tier.survey import Gap, ShardObjects, Span
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.v1.tier_pb2 import ArchiveHeader


class ObjectCopies:
    """Copies objects into the cluster's own store, and counts them in the report of a restore."""

    def __init__(self, target: TierAccess, rng: random.Random, report: ArchiveReport, *, accepts_loss: bool) -> None:
        self._target = target
        self._rng = rng
        self._report = report
        self._accepts_loss = accepts_loss

    async def copy(
        self,
        source: ShardObjects,
        span: Span,
        target: ShardObjects,
        rewrite: Callable[[bytes | memoryview], bytes] | None,
    ) -> Archive:
        """Copies a shard's objects in order.

        Each object is verified before the next is copied, so after an interrupted attempt only the last copied object
        has to be verified again.
        """
        last_copied = max(target.numbers, default=-1)
        archive = Archive(span.next, span.next, end_offset=span.end_offset, topic_created_us=target.folder.created_us)
        async for header, builder in self.objects(source, span, last_copied, target):
            if builder is not None:
                builder.header.topic, builder.header.shard_id = target.folder.topic, target.shard_id
                if rewrite is not None:
                    await asyncio.to_thread(builder.rewrite, rewrite)
                await self.create(target.name(header.number), await asyncio.to_thread(builder.encode))
            archive = replace(
                archive if archive else beginning_with(archive, header),
                next=header.number + 1,
                end_time_us=header.last_time_us,
                end_bytes=header.bytes_before + header.payload_bytes,
            )
        if last_copied >= archive.next:
            raise self._source_changed(target.name(last_copied))
        return archive

    async def objects(
        self, shard: ShardObjects, span: Span, verified_below: int, target: ShardObjects | None = None
    ) -> AsyncIterator[tuple[ArchiveHeader, ObjectBuilder | None]]:
        """Yields the header of each restored object, and its content unless the target has a verified copy."""
        async for found in shard.walk(span):
            part = found.span if isinstance(found, Gap) else Span.of(found.header)
            if isinstance(found, Gap):
                self._accept_loss(shard, part, found.reason, part.messages)
                # Only a gap between two objects needs placeholders. A gap at either end only shortens the archive.
                if (before := found.before) and found.after:
                    byte_range = range(before.bytes_before + before.payload_bytes, found.after.bytes_before)
                    for builder in placeholders(part, before, before.last_time_us, byte_range):
                        yield builder.header, builder
            elif target is not None and part.first < verified_below and target.between(part.first, part.next):
                yield found.header, None
            else:
                copy = await salvaged(shard, found)
                if copy.damage:
                    self._accept_loss(shard, part, copy.damage, copy.lost_messages)
                yield found.header, copy.builder
            self._report.objects += part.next - part.first
            self._report.messages += part.messages
            self._report.size_bytes += 0 if isinstance(found, Gap) else found.header.payload_bytes

    def _accept_loss(self, shard: ShardObjects, span: Span, reason: str, messages: int) -> None:
        if not self._accepts_loss:
            raise DamagedObject(
                f"{reason}: put back a copy and restore again, or restore without its messages with --accept-loss "
                f"(object=`{shard.name(span.first)}`)"
            )
        add_damage(self._report, shard.name(span.first), reason, span.next - span.first, messages)

    async def create(self, name: str, data: bytes) -> None:
        await ensure_writable(self._target, self._rng)
        if not await store_verified(self._target, name, data):
            raise self._source_changed(name)

    def _source_changed(self, name: str) -> Exception:
        return operation_refused(
            f"a copied object does not match the source: delete the topic and restore it again (object=`{name}`)"
        )
