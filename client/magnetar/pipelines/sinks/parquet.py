"""Sink for a folder of Parquet files. Each write adds one file, and any engine can read the files as one table.

A file is named after the result number of its first row, and its metadata holds the number of its last row. The file is
written under a temporary name and then hard-linked to its final name, which fails if another write has taken that name.
No lock is needed, even on NFS.
"""

import errno
import os
import re
import secrets
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks import JSON_TYPE, LAKE_PAUSE_S, SinkRejected, SinkUnavailable
from magnetar.pipelines.sinks.column_types import INTERVAL, Column, columns_of, is_json, needed_columns
from magnetar.pipelines.sinks.fitting import changes_of
from magnetar.pipelines.sinks.messages import conflict
from magnetar.pipelines.sinks.new_fields import adding_fields

LAST = b"magnetar.last"
ABANDONED_S = 3600.0
"""Age after which a temporary file is assumed to have been left by a writer that exited."""

_FINAL = {errno.EACCES, errno.EPERM, errno.ENOTDIR, errno.EEXIST, errno.ENAMETOOLONG, errno.ENOTSUP}
"""Errors for which retrying does not help."""

_ADDRESS = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+://")
_FILE = re.compile(r"(?P<writer>.+)-(?P<first>\d+)\.parquet")
_SUBSTITUTES = {str(INTERVAL): pa.string()}


class Parquet:
    """A sink that appends rows as Parquet files to a folder, creating the folder if necessary.

    Read the files with the pattern `*.parquet`. A pipeline's newest file records its position and must stay in place.
    Older files can be moved or deleted.

    Later files can have more columns, so read them in DuckDB with `read_parquet('out/*.parquet', union_by_name=true)`.

    Example:
        Parquet("out/clicks")

    Args:
        folder: The local or mounted folder that receives the files.

    Raises:
        InvalidArgument: `folder` is an address such as `s3://lake/clicks`.
    """

    key: str | None = None
    widens = False
    pause_s = LAKE_PAUSE_S

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        if _ADDRESS.match(os.fspath(folder)):
            raise InvalidArgument(
                f"Parquet() writes only to a local or mounted folder: use Delta() or Iceberg() for an object store "
                f"(folder=`{folder}`)"
            )
        self._folder = Path(folder)
        self.name = f"parquet:{os.fspath(folder)}"

    def __repr__(self) -> str:
        return f"Parquet({os.fspath(self._folder)!r})"

    def last(self, writer: str) -> int:
        """Returns the number of the writer's last stored result, or 0. See `Sink.last`."""
        newest = self._newest_files().get(writer)
        if newest is None:
            return 0
        number = (self._schema(newest).metadata or {}).get(LAST, b"")
        if not number.isdigit():
            raise SinkRejected(f"{self.name}: another program wrote the file {newest}: move it out of the folder")
        return int(number)

    def _newest_files(self) -> dict[str, str]:
        """Returns the name of each writer's newest file."""
        try:
            files = [found for name in os.listdir(self._folder) if (found := _FILE.fullmatch(name))]
        except FileNotFoundError:
            return {}
        except OSError as error:
            raise self._failure(error) from error
        return {file["writer"]: file[0] for file in sorted(files, key=lambda file: int(file["first"]))}

    def _schema(self, file: str) -> pa.Schema:
        try:
            return pq.read_schema(self._folder / file)
        except pa.ArrowException as error:
            raise SinkRejected(f"{self.name}: the file {file} is damaged: restore it ({error})") from None
        except OSError as error:
            raise self._failure(error) from error

    def columns(self, writer: str) -> list[Column]:
        """Returns the columns of the writer's newest file, or of other writers' files before its first write."""
        newest = self._newest_files()
        schemas = [self._schema(newest[writer])] if writer in newest else self._schemas_of_sinks(newest.values())
        return list({column.name: column for schema in schemas for column in columns_of(schema)}.values())

    def _fitted(self, writer: str, rows: pa.Table) -> pa.Table:
        existing = self.columns(writer)
        with adding_fields(existing, rows) as fields:
            columns = needed_columns(existing, fields, _SUBSTITUTES)
            rows = changes_of(self.name, None, rows, None, columns, complete=True).rows
        fields = [
            pa.field(one.name, pa.string(), metadata=JSON_TYPE) if is_json(one.type) else one for one in rows.schema
        ]
        return rows.cast(pa.schema(fields))

    def _schemas_of_sinks(self, files: Iterable[str]) -> list[pa.Schema]:
        schemas = []
        for file in sorted(files):
            with suppress(SinkRejected):  # The file of another program may have a similar name.
                schemas.append(self._schema(file))
        return [schema for schema in schemas if LAST in (schema.metadata or {})]

    def write(self, writer: str, after: int, last: int, rows: pa.Table) -> None:
        """Stores the rows and the result number in one new file. See `Sink.write`."""
        if self.last(writer) != after:
            raise conflict(self.name)
        rows = self._fitted(writer, rows)
        aside = self._folder / f".{writer}-{secrets.token_hex(8)}"
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            self._tidy(writer)
            with aside.open("wb") as file:
                pq.write_table(rows.replace_schema_metadata({LAST: str(last)}), file, data_page_version="1.0")
                file.flush()
                os.fsync(file.fileno())
            os.link(aside, self._folder / f"{writer}-{after + 1:012d}.parquet")
            self._sync()
        except FileExistsError:
            raise conflict(self.name) from None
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
