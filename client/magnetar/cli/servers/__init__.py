"""The subcommands that start a server or create its certificates. Start with `standalone.py`."""
