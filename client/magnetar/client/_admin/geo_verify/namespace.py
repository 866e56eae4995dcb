"""Compares the schemas and all topics of a namespace, one topic at a time."""

import sqlite3
from contextlib import closing

from magnetar.client._admin.geo_results import GeoDifference, GeoVerification
from magnetar.client._admin.geo_verify.checks import WAIT
from magnetar.client._admin.geo_verify.digest_table import DigestTable
from magnetar.client._admin.geo_verify.session import DIVERGENCE, LAG, NOTICE, PEER, SIDES, UNKNOWN, Session
from magnetar.client._admin.geo_verify.topic import TopicComparison
from magnetar.client._admin.geo_verify.unreplicated import Listing, unreplicated_subscriptions
from magnetar.client.errors import ClientClosed, ClusterUnavailable, MagnetarError, OperationRefused

FAILURES_MAX = 3
"""The comparison ends after this many unavailable topics in a row, because each costs the client's whole timeout."""

AGAIN = "verify again"
SEVERITIES = DIVERGENCE, UNKNOWN, LAG, NOTICE


async def compare_namespace(session: Session, listing: Listing, only: str | None) -> GeoVerification:
    contents = await listing.contents(session.namespace, only)
    topics = sorted({name for side in SIDES for name in await _topics(session, side)})
    if only is not None and only not in topics:
        raise OperationRefused(
            f"the namespace has no such replicated topic: see `magnetar geo status` (topic=`{only}`)"
        )
    await _compare_definitions(session)
    await _compare_topics(session, topics if only is None else [only])
    found = sorted(session.differences, key=lambda one: SEVERITIES.index(one.severity))
    result = next((one.severity for one in found if one.severity != NOTICE), "ok")
    compared = {noun: session.compared[noun] for noun in ("topic", "message", "key", "subscription", "subject")}
    left_out = tuple(sorted(contents.keys() - topics)), unreplicated_subscriptions(contents, session.replicated)
    return GeoVerification(session.namespace, session.names[PEER], result, compared, tuple(found), *left_out)


async def _topics(session: Session, side: int) -> list[str]:
    page = await session.ask(side, topics_after="")
    names = list(page.topics)
    while page.next_after:
        page = await session.ask(side, topics_after=page.next_after)
        names += page.topics
    return names


async def _compare_definitions(session: Session) -> None:
    async for _ in session.attempts():
        own, peer = [(await session.ask(side, definitions=True)).definitions for side in SIDES]
        if not own.unsent and not peer.unsent:
            break
    session.compared["subject"] = own.subjects
    add, namespace = session.differences.append, session.namespace
    for name in own.conflicting:
        add(
            GeoDifference(
                DIVERGENCE, "schemas", name, "the clusters have different schemas", "see `magnetar geo status`"
            )
        )
    for name in dict.fromkeys([*own.unsent, *peer.unsent]):
        add(GeoDifference(LAG, "schemas", name, "a change has reached only one cluster", WAIT))
    for warning in own.policy_warnings:
        detail, _, remedy = warning.partition(": ")
        add(GeoDifference(NOTICE, "policies", namespace, detail, remedy))
    if own.without_schemas:
        add(GeoDifference(NOTICE, "schemas", namespace, "schemas are neither copied nor compared", ""))


async def _compare_topics(session: Session, topics: list[str]) -> None:
    add, failures = session.differences.append, 0
    for done, topic in enumerate(topics):
        if failures == FAILURES_MAX:
            add(GeoDifference(UNKNOWN, "topics", session.namespace, f"topics left out: {len(topics) - done:,}", AGAIN))
            return
        session.show(topic=topic, topics_done=done, topics_total=len(topics), offsets_done=0, offsets_total=0)
        try:
            with closing(DigestTable()) as table:
                session.differences.extend(await TopicComparison(session, topic, table).run())
            failures = 0
        except ClientClosed:
            raise
        except MagnetarError as error:
            failures = failures + 1 if isinstance(error, ClusterUnavailable) else 0
            add(GeoDifference(UNKNOWN, "topics", topic, str(error), AGAIN))
        except sqlite3.OperationalError as error:
            remedy = "set TMPDIR to a folder with more space"
            add(GeoDifference(UNKNOWN, "topics", topic, f"the digests cannot be stored: {error}", remedy))
    session.show(topics_done=len(topics))
