"""The side file, which holds the number of the last durable commit group outside of RocksDB."""

import os
import struct
import time
from pathlib import Path

from fastcrc import crc32

from magnetar.runtime.files import sync_directory

SIDE_SYNC_S = 1.0

_SIDE = struct.Struct(">QII")
_SIDE_MAGIC = 0x4D474E31


class SideFile:
    """A separate file that holds the number of the last durable group.

    The format is `group u64 | magic u32 | crc32c u32`, big-endian.
    """

    def __init__(self, descriptor: int, number: int | None) -> None:
        self.number = number
        """The number at the time the store was opened, or None if the file was missing or damaged."""
        self._descriptor = descriptor
        self._synced_at = 0.0

    @classmethod
    def open(cls, path: Path) -> SideFile:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        data = os.pread(descriptor, _SIDE.size, 0)
        if not data:
            sync_directory(path.parent)
        return cls(descriptor, cls._parse(data))

    @staticmethod
    def _parse(data: bytes) -> int | None:
        if len(data) != _SIDE.size:
            return None
        number, magic, checksum = _SIDE.unpack(data)
        sound = magic == _SIDE_MAGIC and checksum == crc32.iscsi(data[:12])
        return number if sound else None

    def write(self, number: int) -> None:
        data = struct.pack(">QI", number, _SIDE_MAGIC)
        os.pwrite(self._descriptor, data + struct.pack(">I", crc32.iscsi(data)), 0)
        if time.monotonic() - self._synced_at >= SIDE_SYNC_S:
            getattr(os, "fdatasync", os.fsync)(self._descriptor)  # macOS has no fdatasync.
            self._synced_at = time.monotonic()

    def close(self) -> None:
        os.close(self._descriptor)
