"""`manage.py magnetar_worker`: runs the project's workers and tasks."""

from argparse import ArgumentParser
from typing import Any

from django.core.management import BaseCommand
from django.db import connections

from magnetar.integrations.django._settings import client
from magnetar.integrations.django._sqlite import configure_for_workers
from magnetar.integrations.django._workers import find_workers
from magnetar.integrations.django.management._running import reporting_to


class Command(BaseCommand):  # type: ignore[misc]
    help = "Runs the handlers of the applications' workers.py modules and the queues of TASKS, until Ctrl-C or SIGTERM."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "names", nargs="*", metavar="NAME", help="Run only the workers of this subscription or topic."
        )
        parser.add_argument("--concurrency", type=int, default=8, help="Messages that each worker handles at once.")
        parser.add_argument(
            "--grace", type=float, default=30.0, help="Seconds that handlers have to finish at the end."
        )
        parser.add_argument("--health-port", type=int, help="Serve /livez and /readyz on this port.")
        parser.add_argument("--health-host", default="127.0.0.1", help="The address on which --health-port listens.")
        parser.add_argument("--dry-run", action="store_true", help="List the workers, and run none.")

    def handle(self, *_: object, **options: Any) -> None:
        with reporting_to(self.stderr):
            workers = find_workers(options["names"])
            limits = {one.consumer: one.concurrency or options["concurrency"] for one in workers}
            for one in workers:
                self.stdout.write(
                    f"{one.consumer.subscription}: {', '.join(one.topics)} ({limits[one.consumer]} at once)"
                )
            self.stdout.flush()
            if options["dry_run"]:
                return
            connections.close_all()  # This thread only waits from now on.
            configure_for_workers()
            client.run(
                {one.consumer: one.with_connections() for one in workers},
                concurrency=limits,
                grace=options["grace"],
                health_port=options["health_port"],
                health_host=options["health_host"],
            )
