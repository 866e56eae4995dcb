"""`magnetar namespaces`: lists namespaces, and manages the policy that their topics share."""

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

import typer

from magnetar.cli.admin import policies
from magnetar.cli.framework.command import add_list

if TYPE_CHECKING:
    from magnetar.client import Client

app = typer.Typer(no_args_is_help=True)


@dataclass(frozen=True, slots=True)
class NamespaceSummary:
    """A namespace and its number of topics."""

    namespace: str
    topics: int


async def _namespaces(client: Client) -> list[NamespaceSummary]:
    counts = Counter(topic.rpartition("/")[0] for topic in await client.admin.topics.list(""))
    return [NamespaceSummary(*item) for item in sorted(counts.items())]


add_list(
    app,
    "Lists the namespaces that have topics.",
    _namespaces,
    ["namespace", "topics"],
    lambda one: (one.namespace, one.topics),
)
app.command("policy")(policies.of_namespace)
