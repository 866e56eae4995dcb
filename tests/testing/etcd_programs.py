"""The programs of etcd, which `make etcd` builds."""

import sys
from pathlib import Path


def etcd_program(name="etcd"):
    return Path(sys.executable).with_name(name).resolve()
