"""Selects the I/O engine and the log level of gRPC, which reads both once per process, when it starts.

With gRPC's older engine, the thread that waits on a connection also reads from it. The default engine reads in other
threads, which makes a round trip 25% longer.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec

NEWEST_KNOWN = (1, 86)
"""The newest version of grpcio that is known to have the experiment under this name. Others would warn."""


def grpcio_version() -> tuple[int, ...]:
    """Returns the major and minor version of grpcio.

    The version is taken from the name of pip's metadata directory if possible, because importing importlib.metadata
    takes a tenth of a client's startup time.
    """
    package = find_spec("grpc")
    if package is not None and package.origin:
        with suppress(OSError):  # The package may not have been loaded from a directory.
            for name in os.listdir(os.path.dirname(os.path.dirname(package.origin))):
                if found := re.match(r"grpcio-(\d+)\.(\d+)\b.*\.dist-info$", name):
                    return int(found[1]), int(found[2])
    from importlib.metadata import version

    return tuple(map(int, version("grpcio").split(".")[:2]))


def select_older_engine() -> bool:
    """Sets GRPC_EXPERIMENTS unless it is already set, and returns whether it did so."""
    if "GRPC_EXPERIMENTS" in os.environ or grpcio_version() > NEWEST_KNOWN:
        return False
    os.environ["GRPC_EXPERIMENTS"] = "-event_engine_client"
    return True


@contextmanager
def older_engine() -> Iterator[None]:
    """Selects the older engine if gRPC starts within the block, and leaves the environment as it was."""
    is_selected = select_older_engine()
    try:
        yield
    finally:
        if is_selected:
            os.environ.pop("GRPC_EXPERIMENTS", None)


@contextmanager
def without_notices() -> Iterator[None]:
    """Makes gRPC log only errors if it starts within the block, and leaves the environment as it was.

    Otherwise gRPC writes a line to stderr for each fork beside an open client, and for some lost connections.
    """
    is_chosen = "GRPC_VERBOSITY" in os.environ
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    try:
        yield
    finally:
        if not is_chosen:
            os.environ.pop("GRPC_VERBOSITY", None)
