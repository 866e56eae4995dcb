"""Sets the environment variables that gRPC reads when it is imported. Import this module before gRPC.

Variables that are already set are left unchanged.

- GRPC_ENABLE_FORK_SUPPORT: Disabled, because the fork handlers sometimes make a forked child hang or crash, and a
  client cannot be used across a fork anyway.
- GRPC_VERBOSITY: Reduced, so that a lost connection is not reported on the program's stderr. The client reconnects or
  raises an error.
- GRPC_EXPERIMENTS: Makes the thread that waits on a connection also read from it. By default, other threads read the
  data and hand it over, which makes a round trip 25% longer. grpcio prints a warning for an experiment that it does not
  know, so this variable is set only for versions up to NEWEST_KNOWN.
"""

import os
import re
from contextlib import suppress
from importlib.util import find_spec

NEWEST_KNOWN = (1, 86)
"""The newest version of grpcio that is known to have the experiment under this name."""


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


os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
if grpcio_version() <= NEWEST_KNOWN:
    os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client")
