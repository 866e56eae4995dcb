"""Stands in for `magnetar` and `python` in the shell scripts of tests.

The command runs in a process that `forked_server` forks. This program forwards signals to that process and exits with
its status. It imports little, because a script runs many commands.
"""

import json
import os
import signal
import socket
import sys
from contextlib import suppress

NUMBER_BYTES = 8
PASSED_ON = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}


def main(connection: socket.socket, command: str, arguments: list[str]) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, PASSED_ON)
    status, responses = os.pipe()
    request = {"command": command, "arguments": arguments, "environment": dict(os.environ), "folder": os.getcwd()}
    socket.send_fds(connection, [json.dumps(request).encode()], [0, 1, 2, responses])
    os.close(responses)
    pid = int.from_bytes(os.read(status, NUMBER_BYTES))

    def pass_on(number: int, _: object) -> None:
        with suppress(ProcessLookupError):  # It has just ended.
            os.kill(pid, number)

    for number in PASSED_ON:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, pass_on)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, PASSED_ON)
    ended = os.waitstatus_to_exitcode(int.from_bytes(os.read(status, NUMBER_BYTES)))
    # As shells report a signal.
    os._exit(ended if ended >= 0 else 128 - ended)


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])), sys.argv[2], sys.argv[3:])
