"""The banners that name the cause of an incident, its effect and one action.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from magnetar.console.data.outages import METADATA_STORE
from magnetar.console.views.staleness import outage_error
from magnetar.console.widgets.page import Banner, remark, short, topic_path
from magnetar.text.format import human_seconds

if TYPE_CHECKING:
    from magnetar.client import HealthIncident
    from magnetar.console.data.query_cache import Seen


def incident_banner(incident: HealthIncident) -> Banner:
    return Banner(
        incident.kind,
        incident.cause,
        incident.effect,
        incident.action,
        f"Since {incident.since:%Y-%m-%d %H:%M:%S} UTC" if incident.since else "",
        [remark("", detail) for detail in incident.details],
        [(short(topic), topic_path(topic)) for topic in incident.topics],
        incident.topic_count,
    )


def outage_banner(responses: Sequence[Seen[Any]]) -> Banner:
    """Returns the banner for a cluster that cannot report its own health."""
    error, age_s = outage_error(responses), max(one.age_s for one in responses)
    if METADATA_STORE in error:
        cause = "The metadata store is not responding."
        effect = "Topics cannot be created, shards cannot fail over, and the state of the cluster is unknown."
        action = "Check that the metadata store is running and reachable from the brokers."
    else:
        cause = "The cluster is not responding."
        effect = "Its state is unknown."
        action = "Check that the brokers are running and reachable from the console."
    age = f"The data below is up to {human_seconds(age_s)} old." if age_s else ""
    return Banner("outage", cause, effect, action, age, [remark("", error)])
