"""Runs `magnetar` and client programs in processes that are forked from a process that has imported everything.

Imports take most of the time needed to start a server or run a command. Each test process therefore has one helper
process, which imports once and then forks for each server or command. From the parsing of the command line onward, the
forked process behaves like a fresh interpreter. The README test and the cluster tests start fresh interpreters instead.
"""

import gc
import importlib
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
from functools import cache
from pathlib import Path
from select import select
from types import ModuleType
from typing import Any

IMPORTED = (
    "magnetar.roles.standalone",
    "magnetar.cli.servers.standalone",
    "magnetar.cli.servers.role_process",
    "uvloop",
)
IMPORTED_FOR_COMMANDS = ("magnetar.client.sync", "magnetar.cli.data.printing", "rich.progress", "rich.table")
ROLES = {"standalone", "metadata", "bookie", "broker"}
MESSAGE_BYTES_MAX = 128 << 10
NUMBER_BYTES = 8


class ForkedServer(subprocess.Popen[Any]):
    """`magnetar` with these arguments."""

    _status = -1

    def _execute_child(self, args: Any, *others: Any) -> None:
        _executable, _preexec, _close_fds, _pass_fds, cwd, env, _startup, _flags, _shell, *pipes = others[:15]
        stdin, to_stdin, from_stdout, stdout, from_stderr, stderr = pipes[:6]
        request = {
            "command": "magnetar",
            "arguments": list(map(str, args)),
            "environment": dict(env or os.environ),
            "folder": str(cwd or Path.cwd()),
        }
        self._status, responses = os.pipe()
        given = [own if one == -1 else one for own, one in enumerate((stdin, stdout, stderr))]
        socket.send_fds(_forking_process(), [json.dumps(request).encode()], [*given, responses])
        os.close(responses)
        for end_of_server, our_end in ((stdin, to_stdin), (stdout, from_stdout), (stderr, from_stderr)):
            if our_end != -1:
                os.close(end_of_server)
        self.pid = self._number()
        self._child_created = True

    def _number(self) -> int:
        """A process id, and then how it ended; without an answer the process was killed."""
        number = os.read(self._status, NUMBER_BYTES)
        return int.from_bytes(number) if number else signal.SIGKILL

    def _try_wait(self, wait_flags: int) -> tuple[int, int]:
        if wait_flags & os.WNOHANG and not select([self._status], [], [], 0)[0]:
            return 0, 0
        status = self._number()
        os.close(self._status)
        return self.pid, status

    def _internal_poll(self, *_: Any, **__: Any) -> int | None:
        if self.returncode is None and self._waitpid_lock.acquire(blocking=False):
            try:
                pid, status = self._try_wait(os.WNOHANG)
                if pid:
                    self._handle_exitstatus(status)
            finally:
                self._waitpid_lock.release()
        return self.returncode


def commands_for_shells(folder: Path) -> int:
    """Puts `magnetar` and `python` into this folder. A shell that runs them has to inherit the returned descriptor.

    `python` forks for a file and for `-c`. With other options it is the interpreter.
    """
    connection = _forking_process().fileno()
    program = shlex.join([sys.executable, "-IS", str(Path(__file__).with_name("forked_command.py")), str(connection)])
    interpreter = f'case "$1" in *.py | -c) ;; *) exec {shlex.quote(sys.executable)} "$@" ;; esac\n'
    for name, before in (("magnetar", ""), ("python", interpreter)):
        command = folder / name
        command.write_text(f'#!/bin/sh\n{before}exec {program} {name} "$@"\n')
        command.chmod(0o755)
    return connection


@cache
def _forking_process() -> socket.socket:
    """It ends when this process does."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAGNETAR", "GRPC_"))}
        command = [sys.executable, __file__, str(theirs.fileno())]
        subprocess.Popen(command, pass_fds=[theirs.fileno()], env=environment, stdin=subprocess.DEVNULL)
    return ours


# --- in the forking process ---


def main(connection: socket.socket) -> None:
    before = set(os.environ)
    os.environ["GRPC_VERBOSITY"] = "NONE"
    for module in ("magnetar.wire.grpc_environment", *IMPORTED):
        importlib.import_module(module)
    by_import = {name: value for name, value in os.environ.items() if name not in before}
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        message, descriptors, _, _ = socket.recv_fds(connection, MESSAGE_BYTES_MAX, 4)
        if not message:
            return
        request = json.loads(message)
        if request["command"] != "magnetar" or not ROLES.intersection(request["arguments"][:1]):
            _import_commands()
        gc.freeze()  # Else each process would go through all that was imported, when it ends at the latest.
        if os.fork() == 0:
            connection.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _start_and_report(request, descriptors, by_import)
            return
        for descriptor in descriptors:
            os.close(descriptor)


@cache
def _import_commands() -> None:
    for module in IMPORTED_FOR_COMMANDS:
        importlib.import_module(module)
    importlib.import_module("magnetar.cli.verbs").build_app()


def _start_and_report(request: dict[str, Any], descriptors: list[int], by_import: dict[str, str]) -> None:
    *standard, responses = descriptors
    if pid := os.fork():
        for descriptor in standard:
            os.close(descriptor)
        os.write(responses, pid.to_bytes(NUMBER_BYTES))
        os.write(responses, os.waitpid(pid, 0)[1].to_bytes(NUMBER_BYTES))
        os._exit(0)
    os.close(responses)
    for number, descriptor in enumerate(standard):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin, sys.stdout = os.fdopen(0, closefd=False), os.fdopen(1, "w", closefd=False)
    sys.stderr = os.fdopen(2, "w", 1, closefd=False)  # By lines, as Python has it.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update({**by_import, **request["environment"]})
    if request["command"] == "python":
        _run_program(*request["arguments"])
        return
    sys.argv = ["magnetar", *request["arguments"]]
    importlib.import_module("magnetar.cli.main").main()


def _run_program(file: str, *arguments: str) -> None:
    """As the interpreter runs a file, or the text after `-c`."""
    name, text, folder = file, "", ""
    if file == "-c":
        name, (text, *arguments) = "<string>", arguments
    else:
        text, folder = Path(file).read_text(), str(Path(file).resolve().parent)
    sys.argv, sys.path[0] = [file, *arguments], folder
    sys.modules["__main__"] = module = ModuleType("__main__")
    if file != "-c":
        module.__file__ = file
    exec(compile(text, name, "exec"), module.__dict__)


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])))
