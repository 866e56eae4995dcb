"""The failure file, which keeps a bookie down after a disk failure even if its supervisor restarts it.

After a failed fsync, the kernel marks the data in the page cache as written, although it is not on the disk. A
restarted bookie would read that data from the page cache and treat it as durable.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

from magnetar.bookie.storage.cookies import BookieStartError

REASON_BYTES_MAX = 1000


def check_no_failure(file: Path) -> None:
    """Raises BookieStartError if the file exists, or if the bookie would be unable to write it after a failure."""
    try:
        reason = file.read_bytes()[:REASON_BYTES_MAX].decode(errors="replace").strip()
    except FileNotFoundError:
        _check_writable(file)
        return
    except OSError as error:
        raise BookieStartError(f"cannot read failure_file: {error.strerror} (file=`{file}`)") from None
    raise BookieStartError(
        "this bookie exited earlier because it could not trust its disk: check the disk, reboot the host, and delete "
        f"the file (file=`{file}` reason=`{' '.join(reason.split())}`)"
    )


def _check_writable(file: Path) -> None:
    if not file.parent.is_dir():
        raise BookieStartError(f"the directory of failure_file does not exist: create it (file=`{file}`)")
    try:
        with TemporaryFile(dir=file.parent):
            pass
    except OSError as error:
        raise BookieStartError(
            f"cannot write failure_file: {error.strerror}; let the bookie write to its directory (file=`{file}`)"
        ) from None


def noting(file: Path, die: Callable[[str], object]) -> Callable[[str], object]:
    """Wraps `die` so that it writes the failure file first."""

    def note_and_die(message: str) -> object:
        # Do not fsync, because that could hang on the disk that has just failed.
        with suppress(OSError):
            file.write_text(message + "\n")
        return die(message)

    return note_and_die
