"""Real file systems in image files, which a test can fill or cut off from power. Needs root and loop devices."""

import fcntl
import os
import struct
import subprocess
from contextlib import contextmanager
from pathlib import Path

SHUTDOWN, WITHOUT_JOURNAL_FLUSH = 0x8004587D, 2
"""The request and its flag are the same for ext4 and XFS."""


class Disk:
    """A mounted file system. `kind` is ext4, xfs or tmpfs, which needs no loop device and cannot be cut."""

    def __init__(self, path, kind, size_bytes):
        self.path, self._image = path, path.with_suffix(".img")
        path.mkdir(parents=True)
        if kind == "tmpfs":
            self._source = ["-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs"]
        else:
            self._source = ["-o", "loop,nouuid" if kind == "xfs" else "loop", self._image]
            self._image.touch()
            os.truncate(self._image, size_bytes)
            options = ["-m0", "-b4096"] if kind == "ext4" else []
            subprocess.run([f"mkfs.{kind}", "-q", *options, self._image], check=True)

    def __enter__(self):
        subprocess.run(["mount", *self._source, self.path], check=True)
        return self

    def __exit__(self, *error):
        subprocess.run(["umount", "--lazy", self.path], check=True)
        self._image.unlink(missing_ok=True)

    def fill(self):
        """Takes all free space, as another program would."""
        assert self.path.is_mount()
        with (self.path / "other").open("ab") as file:
            step = 64 << 20
            while step >= 4096:
                try:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, step)
                except OSError:
                    step //= 2

    @contextmanager
    def filled(self):
        self.fill()
        try:
            yield
        finally:
            (self.path / "other").unlink()

    def cut(self):
        """Stops the file system without writing its journal or its cached pages."""
        folder = os.open(self.path, os.O_RDONLY)
        try:
            device = os.fstat(folder).st_dev
            backing = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
            assert self._image.samefile(backing.read_text().strip()), "another file system must never be stopped"
            fcntl.ioctl(folder, SHUTDOWN, struct.pack("I", WITHOUT_JOURNAL_FLUSH))
        finally:
            os.close(folder)

    def remount(self):
        subprocess.run(["umount", self.path], check=True)
        # A mount namespace that was created meanwhile keeps the file system alive, and `mount` would reuse it.
        if subprocess.check_output(["losetup", "--associated", self._image]):
            subprocess.run(["cp", "--sparse=always", self._image, copy := self._image.with_suffix(".new")], check=True)
            copy.replace(self._image)
        self.__enter__()
