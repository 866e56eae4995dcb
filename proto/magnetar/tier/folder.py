"""An object store in a folder, with one file for each object.

An object is written to a temporary file, synced, and then given its name by a hard link, which fails if the name
exists. The store has its own threads, so that a network file system that hangs does not block other work.
"""

import asyncio
import os
import time
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from magnetar.runtime.files import sync_directory
from magnetar.tier.store import ObjectInfo, ObjectMissing, StoreUnavailable

THREADS = 8
TEMPORARY = ".incomplete"
TEMPORARY_KEPT_S = 24 * 3600
"""The age at which a temporary file counts as left behind by a crash."""
LINK_ATTEMPTS = 8

T = TypeVar("T")


class FolderStore:
    """An `ObjectStore` below `root`. A missing root counts as an outage, because its disk may not be mounted."""

    def __init__(self, root: Path) -> None:
        self._root = root.absolute()
        self._threads = ThreadPoolExecutor(THREADS, "folder-store")

    async def create(self, name: str, data: bytes) -> bool:
        return await self._run(lambda: self._create(self._path(name), data))

    async def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        return await self._run(lambda: self._read(name, start, length))

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        for child in await self._run(lambda: self._children(prefix)):
            if child.name.endswith("/"):
                async for found in self.list(child.name):
                    yield found
            else:
                yield child

    async def folders(self, prefix: str) -> Sequence[str]:
        children = await self._run(lambda: self._children(prefix))
        return sorted(child.name[len(prefix) : -1] for child in children if child.name.endswith("/"))

    async def delete(self, name: str) -> None:
        await self._run(lambda: self._delete(self._path(name)))

    async def _run(self, work: Callable[[], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)
        except OSError as error:
            raise StoreUnavailable(f"the folder cannot be used: {error}") from error

    def _path(self, name: str) -> Path:
        if any(not part or part.startswith(".") or "\0" in part for part in name.split("/")):
            raise ValueError(f"a part of an object's name is empty or begins with a dot (object=`{name[:300]}`)")
        return self._root / name

    def _folders_of(self, path: Path) -> tuple[Path, ...]:
        """Returns the folders between the file and the root, innermost first."""
        return tuple(path.parents[: len(path.parts) - len(self._root.parts) - 1])

    def _create(self, path: Path, data: bytes) -> bool:
        temporary = self._root / TEMPORARY / uuid.uuid4().hex
        new_folders = [folder for folder in temporary.parents if not folder.exists()]
        temporary.parent.mkdir(parents=True, exist_ok=True)
        try:
            with temporary.open("xb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            is_new = _link(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)
        # An existing object is synced too, because its writer may have crashed before this step.
        for folder in (*self._folders_of(path), self._root, *(new.parent for new in new_folders)):
            sync_directory(folder)
        return is_new

    def _read(self, name: str, start: int, length: int | None) -> bytes:
        try:
            with self._path(name).open("rb") as file:
                available = max(0, os.fstat(file.fileno()).st_size - start)
                file.seek(start)
                return file.read(available if length is None else min(length, available))
        except FileNotFoundError:
            self._root.stat()
            raise ObjectMissing(name) from None

    def _children(self, prefix: str) -> tuple[ObjectInfo, ...]:
        """Returns the files and folders directly below the prefix. The names of folders end with a slash."""
        self._root.stat()
        found = []
        with suppress(FileNotFoundError), os.scandir(self._path(prefix[:-1]) if prefix else self._root) as entries:
            for entry in entries:
                if not entry.name.startswith("."):
                    with suppress(FileNotFoundError):
                        status, slash = entry.stat(), "/" if entry.is_dir(follow_symlinks=False) else ""
                        found.append(
                            ObjectInfo(prefix + entry.name + slash, status.st_size, status.st_mtime_ns // 1000)
                        )
        return tuple(sorted(found))

    def _delete(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        with suppress(OSError):  # The first folder that is not empty ends the loop.
            for folder in self._folders_of(path):
                folder.rmdir()
        with suppress(FileNotFoundError):
            for temporary in (self._root / TEMPORARY).iterdir():
                if temporary.stat().st_mtime < time.time() - TEMPORARY_KEPT_S:
                    temporary.unlink()


def _link(temporary: Path, path: Path) -> bool:
    """Gives the file its name, unless the name exists. Retries if a concurrent deletion removes the empty folder."""
    for _ in range(LINK_ATTEMPTS):
        with suppress(FileNotFoundError):
            path.parent.mkdir(parents=True, exist_ok=True)
            try:
                os.link(temporary, path)
            except FileExistsError:
                return False
            return True
    raise OSError(f"the folder {path.parent} was removed each time that it was created")
