"""Bugs that `--plant` puts into the brokers, each of which must make a run fail."""

from importlib import import_module

VARIABLE = "SOAK_PLANTS"
"""The environment variable that names the planted bugs, separated by spaces."""


def _trimmer() -> type:
    return import_module("magnetar.managed_log.trimming").Trimmer


def no_trimming() -> None:
    _trimmer().may_trim = False


def no_yielding() -> None:
    _trimmer().yieldable_to = 0


def yields_unfinished() -> None:
    _trimmer().yieldable_to = property(lambda trimmer: trimmer.stable_offset)
    _trimmer()._may_drop = lambda trimmer, boundary, rules: True


def speed_before_hosts() -> None:
    import_module("simulation.planted_hosts").prefers_speed_to_hosts()


def no_fairness() -> None:
    gate = import_module("magnetar.shard.dispatch.gate").Gate
    gate.is_fair = property(lambda gate: False, lambda gate, value: None)


PLANTS = {
    plant.__name__.replace("_", "-"): plant
    for plant in (no_trimming, no_yielding, yields_unfinished, speed_before_hosts, no_fairness)
}
