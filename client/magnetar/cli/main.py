"""The entry point of the `magnetar` command, which sets up the process and exits it."""

import atexit
import gc
import importlib
import io
import logging
import os
import sys
import warnings
from contextlib import suppress
from typing import Any

from magnetar.rpc.version import VERSION

INTERRUPTED = 130
SERVERS = ("standalone", "metadata", "bookie", "broker", "console", "gateway")
WITH_USER_CODE = ("run", "pipelines")

GC_THRESHOLDS = (50_000, 20, 20)
"""Makes the garbage collector run rarely, as in brokers and bookies.

With Python's default thresholds and thousands of pending sends, it takes a quarter of the CPU time. In a gateway with
thousands of waiting pulls, each full collection takes about a second.
"""


def main() -> None:
    """Runs the command line and exits with its exit code."""
    if sys.argv[1:] in (["--version"], ["-V"]):
        with suppress(OSError):  # The full command reports the error.
            os.write(1, f"magnetar {VERSION}\n".encode())
            return
    gc.set_threshold(*GC_THRESHOLDS)
    _open_closed_descriptors()
    _ignore_stderr_errors()
    _escape_unencodable_output()
    _keep_libraries_quiet()
    code: int | None = None
    if sys.argv[1:] and sys.argv[1] in SERVERS:
        atexit.register(lambda: _skip_finalization(code))  # It runs after the functions that are registered later.
    elif sys.argv[1:] and sys.argv[1] not in WITH_USER_CODE:
        atexit.register(gc.freeze)  # Collecting the garbage at the exit would take a quarter of a short command's time.
    try:
        # Imported here, so that Ctrl-C during the import is also handled.
        from magnetar.cli.verbs import run_command_line

        code = run_command_line(sys.argv[1:])
    except KeyboardInterrupt:
        code = INTERRUPTED
    sys.exit(code)


def _skip_finalization(code: int | None) -> None:
    """Ends the process of a server at once.

    A failure, or a shutdown that reached its time limit, can leave gRPC's threads running. If one of them woke up while
    Python is finalized, the process would end with a segmentation fault instead of its exit code.
    """
    if code is None:
        return  # An exception has ended the command, and Python chooses the exit code.
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


def _open_closed_descriptors() -> None:
    """Opens /dev/null on any closed standard descriptor.

    Otherwise the next file opened would get that descriptor's number, and output would be written into the file.
    """
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)
    if sys.stdin is None:
        sys.stdin = os.fdopen(0, closefd=False)


class _Lossy(io.FileIO):
    """A file that discards data it cannot write, instead of raising OSError."""

    def write(self, data: Any) -> int:
        try:
            written = super().write(data)
        except OSError:
            written = None
        return len(data) if written is None else written


def _ignore_stderr_errors() -> None:
    """Makes writes to stderr ignore errors, such as a full log disk or a closed pipe.

    Otherwise a server would fail wherever it logs something, and a command would exit with a different code or before
    its work is done.
    """
    if sys.platform == "win32" and sys.stderr is not None and sys.stderr.isatty():
        return  # Only Python's own object can write text to a console of Windows.
    encoding = None if sys.stderr is None else sys.stderr.encoding
    file = io.BufferedWriter(_Lossy(2, "w", closefd=False))
    sys.stderr = io.TextIOWrapper(file, encoding, errors="backslashreplace", line_buffering=True)


def _escape_unencodable_output() -> None:
    """Makes stdout escape the characters that the locale's encoding lacks, instead of raising an error."""
    if isinstance(sys.stdout, io.TextIOWrapper) and (sys.stdout.errors == "strict" or sys.stdout.encoding != "utf-8"):
        sys.stdout.reconfigure(errors="backslashreplace")


def _keep_libraries_quiet() -> None:
    """Stops libraries from writing messages and tracebacks to stderr between the command's own lines.

    A server sends these messages to its log instead, once it has set up the log (`log_libraries`).
    """
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    importlib.import_module("magnetar.wire.grpc_environment")
    if os.environ.get("MAGNETAR_LOG") == "debug":
        logging.basicConfig(level=logging.DEBUG)
        return
    logging.getLogger().addHandler(logging.NullHandler())
    if not sys.warnoptions:
        warnings.simplefilter("ignore")


if __name__ == "__main__":
    main()
