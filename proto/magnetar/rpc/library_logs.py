"""Sends what libraries report through `logging` and `warnings` to the log of a server process.

This includes the errors that no task or callback has handled, which asyncio reports through `logging`.
"""

import logging
import sys
import warnings
from traceback import walk_tb

DEVELOPER_WARNINGS = (DeprecationWarning, PendingDeprecationWarning, ImportWarning, ResourceWarning)
"""The categories that Python hides by default."""


def log_libraries(handler: logging.Handler) -> None:
    """Makes `handler` the only handler of the root logger, and passes Python's warnings to it."""
    handler.addFilter(lambda record: not (record.exc_info and is_harmless_poller_error(record.exc_info[1])))
    logging.getLogger().handlers = [handler]
    logging.captureWarnings(True)
    if not sys.warnoptions:
        warnings.simplefilter("default")
        for category in DEVELOPER_WARNINGS:
            warnings.simplefilter("ignore", category)


def is_harmless_poller_error(error: BaseException | None) -> bool:
    """Returns whether this is one of the two harmless errors that gRPC raises when it serves several event loops.

    All event loops wait on the same gRPC socket. A loop may find that another loop has already read the socket, or may
    get the result of a cancelled call whose loop is closed. The traceback identifies the poller, because asyncio's
    message omits the callback if another thread has just cancelled it.
    """
    if isinstance(error, BlockingIOError) or (isinstance(error, RuntimeError) and "is closed" in str(error)):
        return any("PollerCompletionQueue" in frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__))
    return False
