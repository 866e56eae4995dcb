"""Sets the environment variables that gRPC reads when it is imported, so import this module first. Keeps those that are
set.

- GRPC_ENABLE_FORK_SUPPORT: the fork handlers make a forked child hang or crash at times, and a client cannot be used
  across a fork anyway.
- GRPC_VERBOSITY: a lost connection does not belong on a program's stderr. The client reconnects, or raises an error.
- GRPC_EXPERIMENTS: the thread that waits for a connection also reads it. By default other threads read and pass on the
  data, which makes a round trip a quarter longer. grpcio prints a warning for a name that it does not know.
"""

import os
import re
from contextlib import suppress
from importlib.util import find_spec

NEWEST_KNOWN = (1, 86)
"""The newest version of grpcio that is known to have the experiment under this name."""


def grpcio_version() -> tuple[int, ...]:
    """Major and minor. pip has them in the name of a folder; importing importlib.metadata takes a tenth of a client's
    start."""
    package = find_spec("grpc")
    if package is not None and package.origin:
        with suppress(OSError):  # It may come from something that is not a folder.
            for name in os.listdir(os.path.dirname(os.path.dirname(package.origin))):
                if found := re.match(r"grpcio-(\d+)\.(\d+)\b.*\.dist-info$", name):
                    return int(found[1]), int(found[2])
    from importlib.metadata import version

    return tuple(map(int, version("grpcio").split(".")[:2]))


os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
if grpcio_version() <= NEWEST_KNOWN:
    os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client")
