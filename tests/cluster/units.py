"""Reads the shipped systemd units, and runs commands under their restrictions without systemd.

As a program, `units.py UNIT FORBIDDEN COMMAND...` runs the command under the unit's system call filter, from which the
comma-separated calls in FORBIDDEN are removed. It needs `systemd-analyze` and libseccomp.
"""

import ctypes
import errno
import os
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[2] / "deploy/systemd"
MAGNETAR = str(Path(sys.executable).with_name("magnetar"))
ROLE_UNITS = {"metadata": "magnetar-metadata", "bookie": "magnetar-bookie@", "broker": "magnetar-broker@"}

SCMP_ACT_ALLOW, SCMP_ACT_ERRNO = 0x7FFF0000, 0x50000
PR_SET_MDWE = 65
"""How Linux 6.3 and later enforce MemoryDenyWriteExecute."""


def service_section(file, instance=""):
    """Returns all values of each key in the section [Service]."""
    text = Path(file).read_text().partition("\n[Service]\n")[2].partition("\n[Install]")[0]
    values = defaultdict(list)
    for line in text.replace("%i", instance).replace("%S", "/var/lib").splitlines():
        if line and not line.startswith("#"):
            key, _, value = line.partition("=")
            values[key].append(value)
    return values


def confined(file, *forbidden):
    """Returns what to put before a command that is to run under the unit's filter. It stays one process."""
    return [sys.executable, "-IS", __file__, str(file), ",".join(forbidden)]


def confined_programs(program=(MAGNETAR,), forbidden=()):
    """Returns the argument `programs` for a `Cluster` whose servers run under the filters of their units."""
    return {role: [*confined(FOLDER / f"{unit}.service", *forbidden), *program] for role, unit in ROLE_UNITS.items()}


def allowed_calls(filters):
    listing = subprocess.run(["systemd-analyze", "syscall-filter"], capture_output=True, text=True, check=True).stdout
    groups, members = {}, []
    for line in listing.splitlines():
        if line.startswith("@"):
            members = groups[line.strip()] = []
        elif line.startswith(" ") and "#" not in line:
            members.append(line.strip())

    def calls(names):
        return {call for name in names for call in (calls(groups[name]) if name[0] == "@" else [name])}

    allowed = set()
    for line in filters:
        allowed = allowed - calls(line[1:].split()) if line[0] == "~" else allowed | calls(line.split())
    return allowed


def _confine(service, forbidden):
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(SCMP_ACT_ERRNO | errno.EPERM))
    for call in allowed_calls(service["SystemCallFilter"]) - forbidden:
        if (number := seccomp.seccomp_syscall_resolve_name(call.encode())) >= 0:
            seccomp.seccomp_rule_add(rules, SCMP_ACT_ALLOW, number, 0)
    if service["MemoryDenyWriteExecute"] == ["yes"]:
        ctypes.CDLL(None).prctl(PR_SET_MDWE, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    assert seccomp.seccomp_load(rules) == 0


if __name__ == "__main__":
    _confine(service_section(sys.argv[1]), set(sys.argv[2].split(",")))
    os.execvp(sys.argv[3], sys.argv[3:])
