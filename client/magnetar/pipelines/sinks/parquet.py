"""Sink for a folder of Parquet files. Each write adds one file, and any engine can read the files as one table.

A file is named after the result number of its first row, and its metadata holds the number of its last row. The file is
written under a temporary name and then hard-linked to its final name, which fails if another write has taken that name.
No lock is needed, even on NFS.
"""

from __future__ import annotations

import errno
import os
import re
import secrets
import time
from contextlib import suppress
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from magnetar.pipelines.sinks import LAKE_PAUSE_S, Conflict, SinkRejected, SinkUnavailable

LAST = b"magnetar.last"
ABANDONED_S = 3600.0
"""Age after which a temporary file is assumed to have been left by a writer that exited."""

_FINAL = {errno.EACCES, errno.EPERM, errno.ENOTDIR, errno.EEXIST, errno.ENAMETOOLONG, errno.ENOTSUP}
"""Errors for which retrying does not help."""


class Parquet:
    """A sink that appends rows as Parquet files to a folder, creating the folder if necessary.

    Read the files with the pattern `*.parquet`. A pipeline's newest file records its position and must stay in place.
    Older files can be moved or deleted.

    Example:
        Parquet("out/clicks")

    Args:
        folder: The folder that receives the files.
    """

    key: str | None = None
    widens = False
    pause_s = LAKE_PAUSE_S

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self._folder = Path(folder)
        self.name = f"parquet:{os.fspath(folder)}"

    def __repr__(self) -> str:
        return f"Parquet({os.fspath(self._folder)!r})"

    def last(self, writer: str) -> int:
        """Returns the number of the writer's last stored result, or 0. See `Sink.last`."""
        named = re.compile(re.escape(writer) + r"-\d+\.parquet")
        try:
            files = [name for name in os.listdir(self._folder) if named.fullmatch(name)]
            newest = max(files, key=lambda name: int(name[len(writer) + 1 : -len(".parquet")]), default=None)
            if newest is None:
                return 0
            return int((pq.read_schema(self._folder / newest).metadata or {})[LAST])
        except FileNotFoundError:
            return 0
        except OSError as error:
            raise self._failure(error) from error
        except (KeyError, ValueError, pa.ArrowException) as error:
            raise SinkRejected(f"a file is damaged, or of another program: {newest}: {self.name}: {error}") from None

    def write(self, writer: str, after: int, last: int, rows: pa.Table) -> None:
        """Stores the rows and the result number in one new file. See `Sink.write`."""
        if self.last(writer) != after:
            raise Conflict(f"another write was faster: {self.name}")
        aside = self._folder / f".{writer}-{secrets.token_hex(8)}"
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            self._tidy(writer)
            with aside.open("wb") as file:
                pq.write_table(rows.replace_schema_metadata({LAST: str(last)}), file)
                file.flush()
                os.fsync(file.fileno())
            os.link(aside, self._folder / f"{writer}-{after + 1:012d}.parquet")
            self._sync()
        except FileExistsError:
            raise Conflict(f"another write was faster: {self.name}") from None
        except OSError as error:
            raise self._failure(error) from error
        finally:
            aside.unlink(missing_ok=True)

    def _tidy(self, writer: str) -> None:
        """Deletes temporary files left by a process that was killed during a write."""
        for path in self._folder.glob(f".{writer}-*"):
            with suppress(FileNotFoundError):
                if time.time() - path.stat().st_mtime > ABANDONED_S:
                    path.unlink()

    def _sync(self) -> None:
        """Syncs the folder so that the new file name survives a power failure."""
        descriptor = os.open(self._folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def _failure(self, error: OSError) -> SinkUnavailable | SinkRejected:
        kind = SinkRejected if error.errno in _FINAL else SinkUnavailable
        return kind(f"{self.name}: {error.strerror or error}")
