"""Runs the `magnetar` command as `python -m magnetar`."""

from magnetar.cli.main import main

if __name__ == "__main__":
    main()
