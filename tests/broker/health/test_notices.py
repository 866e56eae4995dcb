"""What health says about capacity, the release of etcd, memory limits and an unfinished count."""

import pytest

from magnetar.broker.health.checks import Findings, merged_by_text
from magnetar.broker.health.etcd_version import is_unsupported
from magnetar.broker.health.overview import capacity_of
from magnetar.metadata.model.records import BookieRegistration, Restored
from magnetar.node import memory_limit
from magnetar.node.settings import MIB, BookieSettings, BrokerSettings


def test_a_shared_disk_is_counted_once():
    disks = [("a", "one", 10), ("b", "one", 10), ("c", "", 70), ("d", "", 100)]
    found = capacity_of(
        [BookieRegistration(n, "", disk_id=disk, disk_free_bytes=free, disk_total_bytes=100) for n, disk, free in disks]
    )
    assert (found.disk_total_bytes, found.disk_free_bytes, found.fullest_disk) == (300, 180, 0.9)


def test_each_series_of_etcd_has_its_first_supported_release():
    assert all(map(is_unsupported, ["3.4.16", "3.4.99", "3.5.9", "3.5.35", "3.6.13", "3.7.0-rc.1"]))
    assert not any(map(is_unsupported, ["3.5.36", "3.5.100", "3.6.14", "3.7.1", "3.8.0", "4.0.0", "", "dev"]))


def test_equal_notices_of_several_servers_become_one():
    notices = ["broker b: open: close it", "broker a: open: close it", "broker a: slow", "broker a is: other"]
    assert merged_by_text("broker", notices) == ["broker a is: other", "broker a: slow", "brokers a, b: open: close it"]


@pytest.mark.parametrize("is_uncounted", [False, True])
def test_forgetting_unknown_ledgers_is_suggested_only_after_all_bookies_have_counted_them(is_uncounted):
    bookies = {
        "a": BookieRegistration("a", "a:1", unknown_copies=2, unknown_bytes=20 * MIB),
        "b": BookieRegistration("b", "b:1", unknown_uncounted=is_uncounted),
    }
    [text] = [one.text for one in Findings(bookies, (), restored=Restored(0, 0, 0)).notices() if "restored" in one.text]
    assert ("an unknown number" if is_uncounted else "2 copies of ledgers with 20.0 MiB") in text
    assert ("--forget-unknown" in text) != is_uncounted


@pytest.mark.parametrize(
    ("membership", "files"),
    [
        ("0::/\n", {"memory.max": "209715200\n"}),
        ("0::/a.slice/b:c.service\n", {"a.slice/memory.max": "209715200\n", "a.slice/b:c.service/memory.max": "max\n"}),
        ("5:cpu:/x\n4:memory:/docker/1f\n0::/\n", {"memory/memory.limit_in_bytes": "209715200\n"}),
    ],
)
def test_settings_above_the_limit_of_the_control_group_are_a_notice(tmp_path, monkeypatch, membership, files):
    monkeypatch.setattr(memory_limit, "MEMBERSHIP", tmp_path / "cgroup")
    monkeypatch.setattr(memory_limit, "GROUPS", tmp_path)
    bookie, broker = BookieSettings(id="a", data_dir="a"), BrokerSettings(id="a")
    assert memory_limit.memory_notices(bookie) == []
    for name, text in {"cgroup": membership, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert (
        "need 228 MiB of memory, but the container or service is limited to 200"
        in memory_limit.memory_notices(bookie)[0]
    )
    assert memory_limit.memory_notices(BookieSettings(id="a", data_dir="a", memory_bytes=64 * MIB)) == []
    assert "288 MiB" in memory_limit.memory_notices(broker)[0]
    assert "352 MiB" in memory_limit.memory_notices(broker, embedded_bookies=1)[0]
    monkeypatch.setenv(memory_limit.WORKERS, "2")
    assert "576 MiB of memory for 2 workers" in memory_limit.memory_notices(broker)[0]
