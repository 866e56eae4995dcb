"""The subcommands that restore topics to an earlier time, and erase deleted topics."""
