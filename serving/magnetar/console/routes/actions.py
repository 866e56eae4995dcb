"""Pages that change the cluster: a form, its dry run, then the change.

1. A GET shows the form, and starts the dry run if the dry run needs no values.
2. A POST submits the fields with a CSRF token that only this console's pages contain, and performs the dry run.
3. The button below the dry run submits the fields again with a single-use nonce. A second click changes nothing and
   shows the outcome of the first click.
4. The change does what the dry run showed. If its basis has changed, the user sees a new dry run instead.
"""

import asyncio
import secrets
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import replace
from hmac import compare_digest
from typing import TypeAlias

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from magnetar.client import Client, MagnetarError
from magnetar.console.actions.access import grant_changes, token_changes
from magnetar.console.actions.action import Changes, Outcome, PageChange
from magnetar.console.actions.groups import group_changes
from magnetar.console.actions.servers import bookie_changes, broker_changes, cluster_changes, operation_changes
from magnetar.console.actions.subscriptions import subscription_changes
from magnetar.console.actions.topics import topic_changes, topic_list_changes
from magnetar.console.actions.undo import Restores
from magnetar.console.data.outages import NOT_RESPONDING, readable
from magnetar.console.routes.request import is_from_elsewhere, is_sent_by_this_site, topic_of
from magnetar.console.views.action import BASIS, NONCE, TOKEN, TYPED, basis_of, change_page, done_page
from magnetar.console.widgets.form import Values, parsed
from magnetar.console.widgets.page import Page, remark
from magnetar.runtime.shielding import shield

BODY_BYTES_MAX = 8 << 20
"""Maximum size of a form. A message can be up to 5 MiB."""

NONCES_MAX = 1_000
"""The number of used nonces that are remembered, with the outcomes of their changes."""

TWICE = "The form was submitted twice, but the change was applied only once"
OUTDATED = "Nothing was changed, because the preview was out of date. This is the new preview"


ChangesOf: TypeAlias = Callable[[Request], Changes]
"""Returns the changes that are available at the URL of a request."""


class ChangePages:
    def __init__(self, client: Client) -> None:
        self._client = client
        self.token = secrets.token_urlsafe()
        """The CSRF token included in all forms. It is valid for as long as this console runs."""
        self._made: OrderedDict[str, asyncio.Task[Result]] = OrderedDict()

    def routes(self) -> Mapping[str, ChangesOf]:
        client, restores, of_cluster = self._client, Restores(self._client), cluster_changes(self._client)
        topic = "/topics/{tenant}/{namespace}/{topic}"
        return {
            f"{topic}/change/{{change}}": lambda request: topic_changes(client, topic_of(request)),
            f"{topic}/subscriptions/{{subscription}}/change/{{change}}": lambda request: subscription_changes(
                client, topic_of(request), request.path_params["subscription"]
            ),
            # A group can have any name, so it is in the query string.
            f"{topic}/group/change/{{change}}": lambda request: group_changes(
                client, topic_of(request), request.query_params.get("name", "")
            ),
            "/brokers/{broker}/change/{change}": lambda request: broker_changes(client, request.path_params["broker"]),
            "/bookies/{bookie}/change/{change}": lambda request: bookie_changes(client, request.path_params["bookie"]),
            "/rebalancing/{operation}/change/{change}": lambda request: operation_changes(
                client, request.path_params["operation"]
            ),
            "/topics/change/{change}": lambda _request: {**topic_list_changes(client), **restores.changes()},
            "/access/change/{change}": lambda _request: grant_changes(client),
            "/access/tokens/{id}/change/{change}": lambda request: token_changes(client, request.path_params["id"]),
            "/cluster/change/{change}": lambda _request: of_cluster,
        }

    async def show(self, request: Request, change: PageChange) -> Page:
        if is_from_elsewhere(request):
            return change_page(change, {}, None)
        # Only links within the console may fill in fields. A link in an email could otherwise prepare a grant.
        query = dict(request.query_params) if is_sent_by_this_site(request) else {}
        values = {field.name: query[field.name] for field in change.fields if field.name in query}
        if change.needs is not None and values.keys() >= {*change.needs}:
            return await self._dry_run(change, values)
        if change.fields and not change.previews_first:
            return change_page(change, values, None)
        page = await self._dry_run(change, values)
        has_defaults = all(field.value for field in change.fields)
        return page if has_defaults else replace(page, confirm=None)

    async def receive(self, request: Request, change: PageChange) -> Page | Response:
        if not is_sent_by_this_site(request):
            return PlainTextResponse("the request came from another website: make the change in the console\n", 403)
        body = bytearray()
        async for part in request.stream():
            body += part
            if len(body) > BODY_BYTES_MAX:
                return PlainTextResponse(f"the form is too large: the limit is {BODY_BYTES_MAX >> 20} MiB\n", 413)
        try:
            values = parsed(bytes(body))
        except ValueError:
            return PlainTextResponse("the form data is not valid: reload the page and try again\n", 400)
        if not compare_digest(values.pop(TOKEN, "").encode(), self.token.encode()):
            return change_page(change, values, None, "The form has expired. Check the values and submit it again")
        nonce, typed, basis = values.pop(NONCE, ""), values.pop(TYPED, "").strip(), values.pop(BASIS, "")
        if not nonce:
            return await self._dry_run(change, values)
        if change.typed and typed != change.typed:
            return await self._dry_run(change, values, f"Type {change.typed} to confirm the deletion")
        if basis and nonce not in self._made:
            planned, failure = await _run(change, values, dry_run=True)
            # A second click can arrive during the dry run, and the change of the first then explains the difference.
            if nonce not in self._made and (planned is None or basis_of(planned) != basis):
                return change_page(change, values, planned, failure or OUTDATED, secrets.token_urlsafe())
        is_first = nonce not in self._made
        if is_first:
            self._made[nonce] = asyncio.create_task(_run(change, values, dry_run=False))
            if len(self._made) > NONCES_MAX:
                self._made.popitem(last=False)
        outcome, failure = await shield(self._made[nonce])
        if outcome is None:
            return change_page(change, values, None, failure)
        twice = [] if is_first else [remark("", TWICE)]
        return done_page(change, replace(outcome, remarks=[*twice, *outcome.remarks]))

    async def _dry_run(self, change: PageChange, values: Values, problem: str = "") -> Page:
        outcome, failure = await _run(change, values, dry_run=True)
        return change_page(change, values, outcome, problem or failure, secrets.token_urlsafe())


Result: TypeAlias = tuple[Outcome | None, str]
"""The outcome of a change, or None and the reason why it failed."""


async def _run(change: PageChange, values: Values, *, dry_run: bool) -> Result:
    try:
        return await change.run(values, dry_run), ""
    except (ValueError, MagnetarError) as error:
        is_unknown = readable(error) == NOT_RESPONDING and not dry_run
        return None, readable(error) + ". The change may or may not have been made" * is_unknown
