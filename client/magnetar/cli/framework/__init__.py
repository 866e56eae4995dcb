"""Code shared by all subcommands: connection options, error handling and output. Start with `command.py`."""
