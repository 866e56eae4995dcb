"""Kafka clients and an operator change a topic in random order. No client's change deletes more than was asked for.

The model knows only the last value that either of them gave to each setting.
"""

import random
from dataclasses import replace

import pytest

from magnetar.catalog.compaction import CLEANUP, CLEANUP_NAMES, with_kafka_settings, with_operator_values
from magnetar.catalog.policy import DAY_US, TIME_MAX_US, changed, rules_of
from magnetar.kafka.handlers.topics import with_changes, with_settings
from magnetar.kafka.partitions.configs import SettingChange
from magnetar.metadata.model.records import Policy, RetentionPolicy, TopicRecord

SET, DELETE, APPEND, SUBTRACT = SettingChange
AGE, SIZE, LAG, TOMBSTONES = "retention.ms", "retention.bytes", "min.compaction.lag.ms", "delete.retention.ms"
FIELDS = {AGE: "retention_us", SIZE: "retention_bytes", LAG: "compaction_lag_us", TOMBSTONES: "tombstone_retention_us"}
WEEK_US, UNLIMITED = 7 * DAY_US, TIME_MAX_US
DEFAULTS = {AGE: WEEK_US, SIZE: 0, LAG: 0, TOMBSTONES: DAY_US}
TIMES_US = [1_000, 2 * DAY_US, 365 * DAY_US]
VALUES = {AGE: [*TIMES_US, UNLIMITED], SIZE: [0, 5, 1 << 30], LAG: TIMES_US, TOMBSTONES: TIMES_US}


class History:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.inherited = {name: rng.choice(VALUES[name]) for name in FIELDS if rng.random() < 0.25}
        keeping = RetentionPolicy(**{FIELDS[name]: value for name, value in self.inherited.items()})
        self.policies = {"a/b": Policy(keeping=keeping)}
        self.record = TopicRecord("a/b/c", 1, (), partitions=1, exact_retention=rng.random() < 0.5)
        self.asked: dict[str, int] = {}
        self.cleanup = {"delete"}
        self.steps: list[object] = [seed, self.inherited, self.record.exact_retention]

    def kept(self) -> dict[str, int]:
        rules = rules_of(self.record, self.policies)
        ages = (rules.kept_us(WEEK_US, subscribed=subscribed) for subscribed in (True, False))
        age, unsubscribed = (UNLIMITED if one is None else one for one in ages)
        return {
            AGE: age,
            SIZE: rules.retention_bytes or UNLIMITED,
            LAG: rules.compaction.lag_us if rules.compaction else UNLIMITED,
            TOMBSTONES: rules.compaction.tombstone_retention_us if rules.compaction else UNLIMITED,
            "unsubscribed": unsubscribed,
        }

    def wanted(self, name: str) -> int:
        if ("delete" if name in (AGE, SIZE) else "compact") not in self.cleanup:
            return UNLIMITED
        value = (DEFAULTS | self.inherited | self.asked)[name]
        return (value or UNLIMITED) if name == SIZE else value

    def operate(self, name: str) -> None:
        values, unset = {}, []
        if name == CLEANUP:
            values["cleanup"], words = self.rng.choice(list(CLEANUP_NAMES.items()))
            # An operator sees a client's empty policy as `delete` without limits.
            is_empty = words == "delete" and (CLEANUP, "") in self.record.kafka_settings
            self.cleanup = set() if is_empty else set(words.split(","))
        elif self.rng.random() < 0.3:
            unset.append(FIELDS[name].removesuffix("_us"))
            self.asked.pop(name, None)
        else:
            values[FIELDS[name]] = self.asked[name] = self.rng.choice([0, *VALUES[name]])
        self.steps.append(("operator", values, unset))
        policy = changed(self.record.policy, Policy(keeping=RetentionPolicy(**values)), unset)
        self.record = with_operator_values(replace(self.record, policy=policy), RetentionPolicy(**values), unset)

    def choose(self, name: str) -> tuple[SettingChange, str]:
        if name == CLEANUP:
            words = self.rng.sample(["compact", "delete"], self.rng.choice([0, 1, 1, 1, 2]))
            operation, had = self.rng.choice([SET, *SettingChange]), self.cleanup
            results = {SET: {*words}, DELETE: {"delete"}, APPEND: had | {*words}, SUBTRACT: had - {*words}}
            self.cleanup = results[operation]
            return operation, ",".join(words)
        if name not in FIELDS:
            return SET, "5"
        if self.rng.random() < 0.3:
            self.asked.pop(name, None)
            return DELETE, ""
        value = self.asked[name] = self.rng.choice(VALUES[name])
        return SET, str(-1 if value in (0, UNLIMITED) else value if name == SIZE else value // 1_000)

    def alter(self, name: str) -> None:
        before, cleanup, (operation, value) = self.kept(), self.cleanup, self.choose(name)
        is_only = operation is SET and dict(self.record.kafka_settings).keys() <= {name}
        change = self.rng.choice([with_changes, with_settings]) if is_only else with_changes
        self.steps.append((change.__name__, name, operation.name, value))
        asked = [{"name": name, "config_operation": operation, "value": value}]
        self.record = with_kafka_settings(change(self.record, asked, self.policies), {name})
        for limit, kept in self.kept().items():
            setting = limit if limit in FIELDS else AGE
            least = (
                min(before[limit], self.wanted(setting))
                if name == setting or cleanup != self.cleanup
                else before[limit]
            )
            assert kept >= least, f"{limit} after {self.steps}"
        if operation is SET and name in FIELDS and self.cleanup:
            assert self.kept()[name] == self.wanted(name), str(self.steps)


def play(seed: int) -> None:
    history = History(seed)
    names = [CLEANUP, *history.rng.sample(list(FIELDS), history.rng.randint(1, 2))]
    for _ in range(10):
        if history.rng.random() < 0.35:
            history.operate(history.rng.choice(names))
        else:
            history.alter(history.rng.choice([*names, *names, "flush.ms"]))


@pytest.mark.parametrize("first_seed", [0, 300])
def test_a_change_of_kafka_settings_deletes_no_more_than_was_asked_for(first_seed):
    for seed in range(first_seed, first_seed + 300):
        play(seed)
