"""The values of the policy `pulsar_schemas`, which brokers and clients share."""

SCHEMA_RULES = (
    "none",
    "backward",
    "backward-transitive",
    "forward",
    "forward-transitive",
    "full",
    "full-transitive",
    "identical",
)
"""The schema registry's compatibility modes, and `identical`, which accepts only a schema that the topic has."""

SCHEMA_RULE_DEFAULT = "full"
