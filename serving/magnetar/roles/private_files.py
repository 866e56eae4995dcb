"""Keeps the files of a server with TLS from the other users of its machine, who could otherwise bypass its logins."""

import os
import stat
from contextlib import suppress
from pathlib import Path


def keep_private(folder: Path, *patterns: str) -> None:
    """Closes the folder's entries that match a pattern, and all files that this process creates, to other users.

    The folder itself is unchanged, because it may be a mount point or hold other files. If it has the setgid bit, as
    Kubernetes sets it for `fsGroup`, it is shared on purpose, and its group keeps its permissions.
    """
    folder = folder.expanduser()
    closed = 0o007 if _is_shared(folder) else 0o077
    os.umask(os.umask(0o077) | closed)
    for path in (path for pattern in patterns for path in folder.glob(pattern)):
        # An entry of another user, such as lost+found, holds none of the server's data.
        with suppress(OSError):
            if (mode := stat.S_IMODE(path.stat().st_mode)) & closed:
                path.chmod(mode & ~closed)


def _is_shared(folder: Path) -> bool:
    """A folder that does not exist yet will inherit the setgid bit from its nearest parent."""
    for path in (folder, *folder.absolute().parents):
        with suppress(OSError):
            return bool(path.stat().st_mode & stat.S_ISGID)
    return False
