"""Console actions for brokers and bookies: draining, cordoning and rebalancing."""

import secrets
from collections import OrderedDict
from typing import Literal, cast, get_args

from magnetar.client import Client, RebalanceOperation, RebalancePlan
from magnetar.console.actions.action import Changes, Outcome, PageChange, notes
from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.moves import plan_sections
from magnetar.console.widgets.page import (
    Cell,
    Section,
    broker_path,
    command,
    number,
    operation_path,
)
from magnetar.text.format import human_bytes, number_of
from magnetar.text.plans import estimated_time
from magnetar.text.quantities import human_rate
from magnetar.text.throttles import parse_throttle

Goal = Literal["bytes", "segments", "brokers"]
GOALS = get_args(Goal)
THROTTLE = "auto"
ESTIMATE_BYTES_PER_S = 50_000_000
"""Clients cannot slow a rebalance down below this rate."""
PLANS_MAX = 8
"""The number of previewed plans that are kept. A plan can have too many moves for a form."""
THROTTLE_HINT = "a limit on the total copy rate, such as 50MB/s, or auto"


def broker_changes(client: Client, broker: str) -> Changes:
    brokers, back = client.admin.brokers, ("Brokers", "/brokers")

    async def drain(_values: Values, dry_run: bool) -> Outcome:
        found = await brokers.drain(broker, dry_run=dry_run)
        rows = [(Cell(target, href=broker_path(target)), number(shards)) for target, shards in found.targets.items()]
        shards = number_of(found.shards, "shard")
        text = f"{broker} {'would' if dry_run else 'will'} hand off {shards} to other brokers and receive no new shards"
        targets = Section("", ("target broker", "shards"), rows, "The broker owns no shards.")
        return Outcome(text, "Drain broker", [targets], command=command("brokers", "drain", broker))

    async def undrain(_values: Values, dry_run: bool) -> Outcome:
        was_draining = await brokers.undrain(broker, dry_run=dry_run)
        text = (
            f"{broker} {'would' if dry_run else 'will'} accept shards again"
            if was_draining
            else f"{broker} is not being drained"
        )
        return Outcome(text, "Stop draining" if was_draining else "", command=command("brokers", "undrain", broker))

    return {
        "drain": PageChange(f"Drain {broker}", drain, back),
        "undrain": PageChange(f"Stop draining {broker}", undrain, back),
    }


def bookie_changes(client: Client, bookie: str) -> Changes:
    bookies, back = client.admin.bookies, ("Storage", "/storage")

    async def drain(_values: Values, dry_run: bool) -> Outcome:
        found = await bookies.drain(bookie, dry_run=dry_run)
        ledgers = number_of(found.ledgers, "ledger")
        text = f"{ledgers} {'would' if dry_run else 'will'} move to other bookies while {bookie} keeps serving reads"
        button = "Drain bookie" if found.changed else ""
        remarks = notes([found.warning] if found.warning else [])
        return Outcome(text, button, remarks=remarks, command=command("bookies", "drain", bookie), basis=found.warning)

    async def undrain(_values: Values, dry_run: bool) -> Outcome:
        found = await bookies.undrain(bookie, dry_run=dry_run)
        text = (
            f"{bookie} keeps its {number_of(found.ledgers, 'ledger')} and accepts new ledgers again"
            if found.changed
            else f"{bookie} is not being drained"
        )
        return Outcome(text, "Stop draining" if found.changed else "", command=command("bookies", "undrain", bookie))

    async def cordon(_values: Values, dry_run: bool) -> Outcome:
        found = await bookies.cordon(bookie, dry_run=dry_run)
        text = (
            f"{bookie} {'would' if dry_run else 'will'} keep its {number_of(found.ledgers, 'ledger')}, and receive no "
            "new data while other bookies can take it"
            if found.changed
            else f"{bookie} is already cordoned"
        )
        button, remarks = "Cordon bookie" if found.changed else "", notes([found.warning] if found.warning else [])
        return Outcome(text, button, remarks=remarks, command=command("bookies", "cordon", bookie), basis=found.warning)

    async def uncordon(_values: Values, dry_run: bool) -> Outcome:
        found = await bookies.uncordon(bookie, dry_run=dry_run)
        text = f"{bookie} {'would' if dry_run else 'will'} receive new data again"
        text, button = (text, "Uncordon bookie") if found.changed else (f"{bookie} is not cordoned", "")
        return Outcome(text, button, command=command("bookies", "uncordon", bookie))

    return {
        "cordon": PageChange(f"Cordon {bookie}", cordon, back),
        "uncordon": PageChange(f"Uncordon {bookie}", uncordon, back),
        "drain": PageChange(f"Drain {bookie}", drain, back),
        "undrain": PageChange(f"Stop draining {bookie}", undrain, back),
    }


def cluster_changes(client: Client) -> Changes:
    """The result keeps the previewed plans, so it has to outlive a request."""
    rebalance, plans = client.admin.rebalance, OrderedDict[str, RebalancePlan]()

    async def spread(values: Values, dry_run: bool) -> Outcome:
        goal, throttle = values.get("goal", GOALS[0]), parse_throttle(values.get("throttle") or THROTTLE)
        if goal not in GOALS:
            raise ValueError(f"the goal must be one of {', '.join(GOALS)}")
        if dry_run:
            plan, key = await rebalance.plan(goal=cast("Goal", goal)), secrets.token_urlsafe()
            plans[key] = plan
            if len(plans) > PLANS_MAX:
                plans.popitem(last=False)
            limit = [] if plan.of_brokers else ["--throttle", values.get("throttle") or THROTTLE]
            button, words = "Start rebalance" * bool(plan.moves), command("rebalance", "apply", "--goal", goal, *limit)
            text = _plan_text(plan, throttle)
            return Outcome(text, button, plan_sections(plan), notes(plan.notes), words, chosen={"plan": key})
        if (key := values.get("plan", "")) not in plans:
            raise ValueError("the previewed plan has expired: preview the rebalance again")
        plan = plans[key]
        operation = await rebalance.apply(plan, throttle=None if plan.of_brokers else throttle)
        return Outcome(
            f"Operation {operation.operation} has started", link=("View progress", operation_path(operation.operation))
        )

    return {
        "rebalance": PageChange(
            "Rebalance",
            spread,
            ("Storage", "/storage"),
            [
                FormField(
                    "goal",
                    "goal",
                    GOALS[0],
                    "select",
                    "even out the bytes or segments on bookies, or the load on brokers",
                    GOALS,
                ),
                FormField("throttle", "throttle", THROTTLE, hint=THROTTLE_HINT),
            ],
            previews_first=True,
        )
    }


def operation_changes(client: Client, operation: str) -> Changes:
    rebalance = client.admin.rebalance
    back = (f"Operation {operation}", operation_path(operation))

    async def throttle(values: Values, dry_run: bool) -> Outcome:
        typed = values.get("throttle", "").strip()
        rate = parse_throttle(typed)
        await rebalance.throttle(operation, rate, dry_run=dry_run)
        limit = "only by the latency of clients" if rate == "auto" else f"to {human_rate(rate)}"
        text = f"The total copy rate {'would be' if dry_run else 'is now'} limited {limit}"
        return Outcome(text, "Set throttle", command=command("rebalance", "throttle", typed, operation))

    def change(verb: str, done: str, words: str) -> PageChange:
        async def run(_values: Values, dry_run: bool) -> Outcome:
            found: RebalanceOperation = await getattr(rebalance, verb)(operation, dry_run=dry_run)
            progress = f"{found.moves_done} of {number_of(found.moves, 'move')} are done"
            text = f"{operation} {'would be' if dry_run else 'was'} {done}: {progress}"
            return Outcome(
                text, f"{verb.capitalize()} rebalance", notes_of(words), command=command("rebalance", verb, operation)
            )

        return PageChange(f"{verb.capitalize()} {operation}", run, back)

    return {
        "throttle": PageChange(
            f"Throttle {operation}", throttle, back, [FormField("throttle", "throttle", hint=THROTTLE_HINT)]
        ),
        "pause": change("pause", "paused", "Moves in progress will finish, and no new moves will start."),
        "resume": change("resume", "resumed", "The rebalance continues with its remaining moves."),
        "cancel": change(
            "cancel",
            "cancelled",
            "Partly copied replicas are deleted. Completed moves are not undone. Drains that the plan started end.",
        ),
    }


def notes_of(text: str) -> list[Section]:
    return [Section("", empty=text)]


def _plan_text(plan: RebalancePlan, throttle: int | Literal["auto"]) -> str:
    if not plan.moves:
        return "The plan is empty, because no possible move would improve the balance"
    if plan.of_brokers:
        return f"{number_of(len(plan.moves), 'shard')} would move between brokers"
    rate = ESTIMATE_BYTES_PER_S if throttle == "auto" else throttle
    time = estimated_time(plan, rate)
    return f"{number_of(len(plan.moves), 'replica')} ({human_bytes(plan.bytes)}) would move, which takes {time}"
