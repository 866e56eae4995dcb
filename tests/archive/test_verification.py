"""A verification finds every missing or damaged object, and gives up only the messages that have no intact copy."""

import asyncio
import json
from contextlib import suppress
from pathlib import Path

import pytest
from archive.archived_cluster import ArchivedCluster, flip, payloads

from magnetar.broker.tier.verification import Verification
from magnetar.client import OperationRefused
from magnetar.tier.objects import decode_head
from magnetar.tier.store import StoreUnavailable
from testing.broker_world import eventually
from testing.forked_server import ForkedServer
from testing.wait_notes import without_wait_notes


async def test_lost_objects_are_reported_and_replaced_only_on_request(archived: ArchivedCluster) -> None:
    intact = await archived.admin.tier.verify("orders")
    assert (intact.objects, intact.messages, intact.problems) == (len(archived.objects()), 100, ())
    rows, paths = await archived.rows(), [archived.objects()[number] for number in (0, 2, 3, -1)]
    headers = [decode_head(path.read_bytes()).header for path in paths]
    kept = [row for row in rows if not any(one.first_offset <= row["offset"] < one.end_offset for one in headers)]
    old_head = decode_head(paths[0].read_bytes())
    flip(paths[0], 20)
    for path in (*paths[1:], *archived.tier.rglob("about/*")):
        path.unlink()
    files = archived.files()

    report = await archived.admin.tier.verify("orders")
    assert (report.damaged_objects, report.replaced_objects, report.lost_messages) == (5, 0, 100 - len(kept))
    assert await archived.admin.tier.verify("orders", accept_loss=True, dry_run=True) == report
    assert archived.files() == files
    assert (await archived.admin.tier.verify("orders", accept_loss=True)).replaced_objects == 5
    assert await archived.admin.tier.verify("orders") == intact
    await archived.evict()
    # If another broker made the repair, the owner still has the old header.
    archived.broker.tier.access.headers.put(str(paths[0].relative_to(archived.tier)), old_head)
    assert await archived.rows() == archived.archived_rows() == kept


@pytest.mark.slow
@pytest.mark.parametrize("missing", [slice(1, 2), slice(1, 5), slice(None)])
async def test_objects_are_rebuilt_from_the_bookies(cluster: ArchivedCluster, missing: slice) -> None:
    await cluster.create(evicts=False)
    await cluster.publish(20)
    await cluster.admin.tier.offload("orders", wait=True)
    flip(cluster.objects()[-1], -1)
    for path in cluster.objects()[missing]:
        path.unlink()
    report = await cluster.admin.tier.verify("orders", accept_loss=True)
    assert (report.replaced_objects, report.lost_messages) == (report.damaged_objects, 0)
    await cluster.admin.topics.policy("orders", local_retention=0)
    await cluster.evict()
    assert payloads(await cluster.rows()) == payloads(cluster.archived_rows()) == cluster.sent


@pytest.mark.slow
async def test_a_gap_that_is_partly_on_the_bookies_loses_only_the_evicted_part(archived: ArchivedCluster) -> None:
    await archived.admin.topics.policy("orders", local_retention=3600)
    await archived.publish(9)
    await archived.admin.tier.offload("orders", wait=True)
    for path in archived.objects():
        path.unlink()
    assert (await archived.admin.tier.verify("orders", accept_loss=True)).lost_messages == 100
    assert payloads(archived.archived_rows()) == archived.sent[100:]


@pytest.mark.slow
async def test_a_flipped_bit_costs_only_its_block(tmp_path: Path) -> None:
    async with ArchivedCluster(tmp_path, segment_bytes=32 << 20, part_bytes=32 << 20) as cluster:
        await cluster.create()
        await cluster.publish(40, size_bytes=30_000)
        await cluster.evict()
        [path] = cluster.objects()
        head = decode_head(path.read_bytes())
        flip(path, head.byte_range(17, 18)[0] + 100)
        await cluster.admin.tier.verify("orders", accept_loss=True)
        del cluster.sent[head.row(17).offset : head.row(18).offset]
        assert payloads(await cluster.rows()) == payloads(cluster.archived_rows()) == cluster.sent


@pytest.mark.slow
@pytest.mark.parametrize("is_put_back", [False, True])
async def test_an_interrupted_replacement_keeps_the_intact_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_put_back: bool
) -> None:
    async with ArchivedCluster(tmp_path, segment_bytes=32 << 20, part_bytes=32 << 20) as cluster:
        await cluster.create()
        await cluster.publish(8, size_bytes=30_000)
        await cluster.evict()
        [path], store = cluster.objects(), cluster.broker.tier.access
        head, delete = decode_head(intact := path.read_bytes()), store.delete
        flip(path, head.byte_range(1, 2)[0] + 100)

        async def lose_response(name: str) -> None:
            await delete(name)
            if name.endswith(".mgs"):
                monkeypatch.setattr(store, "delete", delete)
                if is_put_back:
                    path.parent.mkdir(exist_ok=True)
                    path.write_bytes(intact)
                raise StoreUnavailable("no response")

        monkeypatch.setattr(store, "delete", lose_response)
        with suppress(OperationRefused):
            await cluster.admin.tier.verify("orders", accept_loss=True)
        await cluster.admin.tier.verify("orders", accept_loss=True)
        if not is_put_back:
            del cluster.sent[head.row(1).offset : head.row(2).offset]
        assert len(cluster.archived_rows()) == len(cluster.sent)
        assert payloads(await cluster.rows()) == cluster.sent
        assert list(path.parent.iterdir()) == [path]


@pytest.mark.slow
@pytest.mark.parametrize("is_missing", [False, True])
async def test_an_object_that_another_verification_has_repaired_is_not_replaced(
    cluster: ArchivedCluster, monkeypatch: pytest.MonkeyPatch, is_missing: bool
) -> None:
    await cluster.create(evicts=False)
    await cluster.publish(4)
    await cluster.admin.tier.offload("orders", wait=True)
    flip(cluster.objects()[0], -1)
    if is_missing:
        cluster.objects()[0].unlink()
    handle = Verification._handle_damage

    async def overtaken(*arguments: object) -> None:
        await handle(*arguments)  # The other verification has found the same damage, and is faster.
        await cluster.admin.topics.policy("orders", local_retention=0)
        await cluster.evict()
        await handle(*arguments)

    monkeypatch.setattr(Verification, "_handle_damage", overtaken)
    with suppress(OperationRefused):
        await cluster.admin.tier.verify("orders", accept_loss=True)
    assert payloads(cluster.archived_rows()) == cluster.sent
    assert not list(cluster.tier.rglob("*.new"))


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
async def test_the_loss_of_a_ledger_is_accepted_only_if_the_archive_has_no_intact_copy(
    cluster: ArchivedCluster, is_damaged: bool
) -> None:
    await cluster.create(evicts=False)
    await cluster.publish(4)
    await cluster.admin.tier.offload("orders", wait=True)
    [record] = await cluster.records()
    for name in list(cluster.bookies):
        await cluster.lose_disk(name)
    await eventually(lambda: all(len(one.registered()) == 3 for one in cluster._directories))
    ledger = record.segments[0].ledger_id
    if is_damaged:
        flip(cluster.objects()[-1], -1)
        assert (await cluster.admin.ledgers.recover(ledger, accept_loss=True)).lost_messages == 20
    else:
        with pytest.raises(OperationRefused, match="--local-retention 0"):
            await cluster.admin.ledgers.recover(ledger, accept_loss=True)
        [shard] = cluster.broker.served
        shard.log._appender._last_time_known = False  # A new owner does not know the time of the last message.
        await cluster.admin.topics.policy("orders", local_retention=0)
        await cluster.evict()
        assert payloads(await cluster.rows()) == cluster.sent
    await cluster.kill(cluster.broker)  # A clean stop would wait for the open ledgers, which were lost too.


async def test_an_empty_mount_point_is_not_accepted_as_a_loss(archived: ArchivedCluster) -> None:
    archived.tier.rename(archived.folder / "unmounted")
    archived.tier.mkdir()
    with pytest.raises(OperationRefused, match=r"cluster\.json"):
        await archived.admin.tier.verify("orders", accept_loss=True)
    assert not archived.files()


@pytest.mark.slow
async def test_a_job_ends_when_its_client_has_gone(archived: ArchivedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs, polls = list[asyncio.Task[None]](), list[int]()

    async def hanging(*_: object) -> None:
        jobs.append(asyncio.current_task())
        await asyncio.Event().wait()

    monkeypatch.setattr("magnetar.broker.tier.jobs.POLL_S", 0.01)
    monkeypatch.setattr("magnetar.tier.survey.ShardObjects.damage", hanging)
    call = asyncio.create_task(archived.admin.tier.verify("orders", on_progress=lambda _, total: polls.append(total)))
    await eventually(lambda: len(polls) > 3 and bool(jobs))
    assert len(jobs) == 1
    monkeypatch.setattr("magnetar.broker.tier.jobs.ABANDONED_S", 0.1)
    polls.clear()
    await eventually(lambda: len(polls) > 1)
    call.cancel()
    await eventually(lambda: all(job.done() for job in jobs))


@pytest.mark.process
async def test_the_commands_report_damage_in_their_exit_codes(archived: ArchivedCluster) -> None:
    def run(*words: object) -> tuple[int, str, str]:
        server = () if words[0] == "list" else ("--server", archived.broker.address)
        pipes = dict.fromkeys(("stdout", "stderr"), asyncio.subprocess.PIPE)
        with ForkedServer(["tier", *words, *server], text=True, **pipes) as command:
            out, err = command.communicate(timeout=60)
        return command.returncode, out, without_wait_notes(err)

    archived.objects()[1].unlink()
    code, out, err = await asyncio.to_thread(run, "verify", "orders")
    assert (code, "01.mgs" in out, "--accept-loss" in err) == (10, True, True)
    code, _, err = await asyncio.to_thread(run, "restore", archived.tier, "orders", "--as", "copy", "--dry-run")
    assert (code, err.count("\n"), "01.mgs" in err) == (1, 1, True)
    code, out, _ = await asyncio.to_thread(run, "verify", "orders", "--accept-loss", "--output", "json")
    assert (code, json.loads(out)["replaced_objects"]) == (0, 1)
    code, out, _ = await asyncio.to_thread(run, "list", archived.tier, "--output", "json")
    assert (code, [one["topic"] for one in json.loads(out)]) == (0, ["public/default/orders"])
