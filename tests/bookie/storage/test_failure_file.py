"""A bookie that could not trust its disk stays down until an operator has looked."""

import errno
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from magnetar.bookie.storage.cookies import BookieStartError
from magnetar.bookie.storage.failure_file import check_no_failure, noting

if TYPE_CHECKING:
    from bookie.conftest import BookieMaker


def test_the_reason_is_written_before_the_end_and_keeps_the_bookie_down(tmp_path: Path) -> None:
    file = tmp_path / "failed"
    check_no_failure(file)
    ends: list[tuple[str, bool]] = []
    noting(file, lambda message: ends.append((message, file.exists())))("fsync failed:\nno such device")
    assert ends == [("fsync failed:\nno such device", True)]
    with pytest.raises(BookieStartError, match="reason=`fsync failed: no such device`") as refused:
        check_no_failure(file)
    assert "\n" not in str(refused.value)
    file.unlink()
    check_no_failure(file)


def test_a_bookie_does_not_start_if_it_could_not_write_the_file() -> None:
    """Else it would start again after a failed fsync. Not even root creates files in /proc."""
    with pytest.raises(BookieStartError, match="cannot write failure_file"):
        check_no_failure(Path("/proc/failed"))


def test_a_file_that_cannot_be_written_does_not_delay_the_end(tmp_path: Path) -> None:
    ends: list[str] = []
    noting(tmp_path / "none" / "failed", ends.append)("fsync failed")
    assert ends == ["fsync failed"]
    with pytest.raises(BookieStartError, match="create it"):
        check_no_failure(tmp_path / "none" / "failed")


@pytest.mark.slow
async def test_only_an_error_that_may_be_of_the_disk_keeps_a_bookie_down(bookies: BookieMaker) -> None:
    """Another one would keep a healthy bookie from coming back after a reboot."""
    bookie = await bookies.start()
    ends = {
        "damage": Exception("IO error: While fsync"),  # As rocksdict raises it.
        "disk": OSError(errno.EIO, "Input/output error"),
        "defect": KeyError("orders"),
        "network": ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"),
    }

    async def fail(error: Exception) -> None:
        raise error

    for name, error in ends.items():
        await bookie._run_task(name, partial(fail, error))
    down, again = bookies.deaths.messages, bookies.crashes.messages
    assert [message.split("`")[1] for message in down] == ["damage", "disk"]
    assert [message.split("`")[1] for message in again] == ["defect", "network"]
    down.clear()
