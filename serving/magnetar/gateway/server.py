"""Runs a gateway in its own thread with its own event loop, so that a standalone server can include one."""

import asyncio
import threading
from concurrent.futures import Future

from magnetar.gateway.settings import Addresses, Settings

STOP_S = 15.0
LATE_S = 0.1


def _new_event_loop() -> asyncio.AbstractEventLoop:
    """Prefers uvloop, which the `server` extra installs. It also sends a response's headers and body in one write."""
    try:
        import uvloop
    except ModuleNotFoundError:
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


class GatewayServer:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._started: Future[Addresses] = Future()
        self._stopping: Future[None] = Future()
        self._thread = threading.Thread(target=self._run, name="magnetar-gateway", daemon=True)

    def start(self) -> Addresses:
        """Returns when both ports accept requests.

        Raises StartError, or ModuleNotFoundError if the `gateway` extra is not installed.
        """
        self._thread.start()
        return self._started.result()

    def stop(self) -> None:
        """Ends all streams, lets other requests finish, and waits at most STOP_S."""
        if not self._stopping.done():
            self._stopping.set_result(None)
        self._thread.join(STOP_S)

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=_new_event_loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        try:
            # Imported late, because the command line also works without the gateway's libraries.
            from magnetar.gateway.runtime import serving

            async with serving(self._settings) as addresses:
                self._started.set_result(addresses)
                await asyncio.wrap_future(self._stopping)
        except Exception as error:
            if self._started.done():
                raise
            self._started.set_exception(error)
        # gRPC reports the completion of cancelled calls to this event loop, and complains if the loop is closed.
        await asyncio.sleep(LATE_S)
