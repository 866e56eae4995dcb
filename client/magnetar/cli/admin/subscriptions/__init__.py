"""`magnetar subscriptions`. Read `commands.py` first, which defines the command group."""

from magnetar.cli.admin.subscriptions.commands import app as app
