"""What all subcommands share: connection options, error handling and output. Start with `command.py`."""
