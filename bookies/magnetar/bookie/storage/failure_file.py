"""The file by which a bookie that could not trust its disk stays down, where its supervisor would start it again.

After a failed fsync, file systems mark the data as written: a restarted bookie would read from the page cache what the
disk does not have, and confirm it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

from magnetar.bookie.storage.cookies import BookieStartError

REASON_BYTES_MAX = 1000


def check_no_failure(file: Path) -> None:
    """Raises BookieStartError if the file exists, or cannot be written when it is needed."""
    try:
        reason = file.read_bytes()[:REASON_BYTES_MAX].decode(errors="replace").strip()
    except FileNotFoundError:
        _check_writable(file)
        return
    except OSError as error:
        raise BookieStartError(f"cannot read failure_file: {error.strerror} file=`{file}`") from None
    raise BookieStartError(
        "this bookie ended because it could not trust its disk: check the disk, reboot the host, and delete the file "
        f"file=`{file}` reason=`{' '.join(reason.split())}`"
    )


def _check_writable(file: Path) -> None:
    if not file.parent.is_dir():
        raise BookieStartError(f"the directory of failure_file does not exist: create it file=`{file}`")
    try:
        with TemporaryFile(dir=file.parent):
            pass
    except OSError as error:
        raise BookieStartError(
            f"cannot write failure_file: {error.strerror}; let the bookie write to its directory file=`{file}`"
        ) from None


def noting(file: Path, die: Callable[[str], object]) -> Callable[[str], object]:
    """`die`, which writes the file first."""

    def note_and_die(message: str) -> object:
        # Without an fsync: it could hang on the disk that has just failed.
        with suppress(OSError):
            file.write_text(message + "\n")
        return die(message)

    return note_and_die
