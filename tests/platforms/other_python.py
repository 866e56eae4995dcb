"""Runs `checks.py` with the Python that the argument names, against a server of this one: `make test-other-python`."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from magnetar.client.testing import standalone

if __name__ == "__main__":
    # A shell's background job ignores Ctrl-C, and its children would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    command = [Path(sys.argv[1]).absolute(), "-m", "pytest", "--noconftest", "-c", "checks.ini", "checks.py"]
    with standalone() as server:
        ran = subprocess.run(command, env=os.environ | {"MAGNETAR_SERVER": server}, cwd=Path(__file__).parent)
    sys.exit(ran.returncode)
