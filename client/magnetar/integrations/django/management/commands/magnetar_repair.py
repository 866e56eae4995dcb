"""`manage.py magnetar_repair`: frees the rows of an outbox whose schema their topic refuses."""

from argparse import ArgumentParser
from typing import Any

from django.core.management import BaseCommand, CommandError
from django.db import DEFAULT_DB_ALIAS, connections

from magnetar.integrations.django._settings import client
from magnetar.integrations.django.management._running import reporting_to
from magnetar.integrations.outbox import repair


class Command(BaseCommand):  # type: ignore[misc]
    help = "Gives the topic's schema to the rows of the outbox whose own schema is refused, if their values fit it."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--topic", required=True, help="The topic whose rows are repaired.")
        parser.add_argument("--database", default=DEFAULT_DB_ALIAS, choices=tuple(connections), help="Its alias.")
        parser.add_argument("--dry-run", action="store_true", help="Count the rows, and change none.")

    def handle(self, *_: object, **options: Any) -> None:
        with reporting_to(self.stderr):
            done = repair(connections[options["database"]], options["topic"], client, dry_run=options["dry_run"])
        verb, count = "would repair" if options["dry_run"] else "repaired", done.repaired_rows
        self.stdout.write(f"{verb} {count} row{'' if count == 1 else 's'}")
        for row in done.unfit[:1]:
            raise CommandError(
                f"{done.unfit_rows} of the rows cannot be repaired: {row.error} (id=`{row.id}`)", returncode=3
            )
