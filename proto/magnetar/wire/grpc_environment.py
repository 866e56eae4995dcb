"""Sets the environment variables that gRPC reads when it is imported. Import this module before gRPC.

Only Magnetar's own commands do so. The client library must not, because the variables also apply to the other users of
gRPC in a process. Variables that are already set are left unchanged.

- GRPC_ENABLE_FORK_SUPPORT: Disabled, because the fork handlers sometimes make a forked child hang or crash, and a
  client cannot be used across a fork anyway.
- GRPC_VERBOSITY: Reduced, so that a lost connection is not reported on the program's stderr. The client reconnects or
  raises an error.
- GRPC_EXPERIMENTS: Selects gRPC's older I/O engine, for the reasons in `grpc_experiments.py`.
"""

import os

from magnetar.wire.grpc_experiments import select_older_engine

os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
select_older_engine()
