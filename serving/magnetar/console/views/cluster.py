"""The home page, which shows what needs attention, followed by the cluster's totals.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

from magnetar.console.views.incidents import incident_banner, outage_banner
from magnetar.console.views.servers import bookies_section, brokers_section, disks_last, fullest_disk, stored_size
from magnetar.console.views.staleness import LOADING, missing
from magnetar.console.widgets.page import (
    Figure,
    Page,
    Remark,
    bookie_path,
    broker_path,
    command,
    figure,
    remark,
    subscription_path,
    topic_path,
)
from magnetar.text.format import human_seconds, number_of

if TYPE_CHECKING:
    from magnetar.client import BookieDescription, BrokerDescription, ClusterHealth, HealthFinding
    from magnetar.console.data.query_cache import Seen

REMARKS_MAX = 7
"""Maximum number of remarks shown of each kind. The others are folded."""


def cluster_page(
    health: Seen[ClusterHealth],
    brokers: Seen[list[BrokerDescription]],
    bookies: Seen[list[BookieDescription]],
    topics: Seen[list[str]],
    *others: Seen[Any],
) -> Page:
    """Builds the home page. `others` are the responses that the caller adds to it, whose failures are reported here."""
    responses: list[Seen[Any]] = [health, brokers, bookies, topics, *others]
    incidents = health.value.incidents if health.value else ()
    banners = [incident_banner(one) for one in incidents]
    if health.is_outage:
        banners.insert(0, outage_banner(responses))
        responses = [one for one in responses if one.problem and not one.is_outage]
    down = health.value.down if health.value else ()
    failed = {one.kind.partition("_")[0] for one in incidents} | {f"{one.role}s" for one in down}
    servers = {"brokers": brokers_section(brokers, down=down), "bookies": bookies_section(bookies)}
    return Page(
        "Cluster",
        summary="" if banners else _summary(health, bookies.value or ()),
        banners=banners,
        remarks=[*missing(responses), *_findings(health.value)],
        urgent=[section for role, section in servers.items() if role in failed],
        figures=[
            Figure("-" if topics.value is None else f"{len(topics.value):,}", "", "topics"),
            figure("-" if bookies.value is None else stored_size(bookies.value), "stored, including replicas"),
            fullest_disk(bookies.value or ()),
            *_undo_reach(health.value),
            *_cache_age(health),
        ],
        sections=[section for role, section in servers.items() if role not in failed],
        command=command("cluster", "health"),
    )


def _summary(health: Seen[ClusterHealth], bookies: Sequence[BookieDescription]) -> str:
    found = health.value
    if health.is_refused:
        return "You do not have permission to view the cluster. The Topics page lists the topics that you can access"
    if found is None:
        return "The cluster is not responding" if health.problem else LOADING
    if health.problem:
        return "The cluster is not responding. This is its last known state"
    if found.problems:
        return number_of(len(found.problems), "problem")
    down = f"{number_of(len(found.down), 'server')} {'is' if len(found.down) == 1 else 'are'} down"
    available = "All data is fully replicated, and all shards are available"
    if found.below_policy is not None and found.below_policy.ledgers:
        short = number_of(found.below_policy.ledgers, "segment")
        available = f"All shards are available, but the policies demand more copies of {short}"
    return ". ".join(filter(None, [down if found.down else "", available, disks_last(bookies)]))


def _undo_reach(health: ClusterHealth | None) -> list[Figure]:
    undo = None if health is None or health.overview is None else health.overview.undo
    return [] if undo is None or not undo.period_s else [figure(human_seconds(undo.reach_s), "reach of undo")]


def _cache_age(health: Seen[ClusterHealth]) -> list[Figure]:
    if health.value is None or health.value.cache_age_s is None:
        return []
    return [Figure(human_seconds(health.value.cache_age_s + health.age_s), "", "maximum age of cached health records")]


def _findings(health: ClusterHealth | None) -> list[Remark]:
    if health is None:
        return []
    pages = {one.text: _page_of(one) for one in health.findings}
    return [*_limited("bad", health.other_problems, pages), *_limited("warn", health.notices, pages)]


def _limited(tone: Literal["bad", "warn"], texts: Sequence[str], pages: Mapping[str, str]) -> list[Remark]:
    remarks = [replace(remark(tone, text), href=pages.get(text, "")) for text in texts]
    if folded := remarks[REMARKS_MAX:]:
        remarks[REMARKS_MAX:] = [replace(remark(tone, f"and {len(folded)} more"), folded=folded)]
    return remarks


def _page_of(finding: HealthFinding) -> str:
    if finding.about == "subscription" and finding.topic and finding.name:
        return subscription_path(finding.topic, finding.name)
    if finding.topic:
        return topic_path(finding.topic)
    if finding.name and finding.about in ("bookie", "broker"):
        return bookie_path(finding.name) if finding.about == "bookie" else broker_path(finding.name)
    return {"bookie": "/storage", "copies": "/storage", "broker": "/brokers"}.get(finding.about, "")
