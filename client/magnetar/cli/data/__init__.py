"""The subcommands that move messages: `produce.py`, `consume.py`, `read.py`, and `run.py` for pipelines."""
