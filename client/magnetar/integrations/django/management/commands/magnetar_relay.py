"""`manage.py magnetar_relay`: publishes the outbox of one of the project's databases."""

from argparse import ArgumentParser
from typing import Any

from django.core.management import BaseCommand, CommandError
from django.db import DEFAULT_DB_ALIAS, connections

from magnetar.integrations.django._settings import client
from magnetar.integrations.django.management._running import reporting_to
from magnetar.integrations.outbox import Relay, status
from magnetar.integrations.outbox._database import POSTGRES_DEFAULTS


class Command(BaseCommand):  # type: ignore[misc]
    help = "Publishes the committed rows of the outbox and deletes them, until Ctrl-C or SIGTERM."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--database", default=DEFAULT_DB_ALIAS, choices=tuple(connections), help="Its alias.")
        parser.add_argument("--no-wait", action="store_true", help="Exit once no row is left to publish.")
        parser.add_argument("--poll-interval", type=float, default=0.1, help="Seconds between reads of an empty table.")
        parser.add_argument("--http-port", type=int, help="Serve /metrics on this port.")
        parser.add_argument("--http-host", default="127.0.0.1", help="The address on which --http-port listens.")

    def handle(self, *_: object, **options: Any) -> None:
        database, waits = connections[options["database"]], not options["no_wait"]
        if database.vendor == "postgresql" and not database.in_atomic_block:
            database.close()  # An application may have connected while it was loaded.
            database.settings_dict["OPTIONS"] = POSTGRES_DEFAULTS | database.settings_dict["OPTIONS"]
        with reporting_to(self.stderr):
            relay = Relay(database, client, poll_interval=options["poll_interval"])
            count = relay.run(wait=waits, http_port=options["http_port"], http_host=options["http_host"])
            self.stdout.write(f"published {count} message{'' if count == 1 else 's'}")
            if not waits and (found := status(database)).failures:
                raise CommandError(f"{found.failed_rows} of the rows cannot be published: {found.failures[0].error}")
