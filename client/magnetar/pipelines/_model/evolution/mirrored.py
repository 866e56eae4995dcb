"""What a mirror tells pipelines through the schemas and messages of its topics.

Pure: this module does no I/O.
"""

TABLE = "table"
"""The `sourceType` of a schema that is the definition of a table. It replaces all earlier versions."""

OPERATION, POSITION = "postgres.operation", "postgres.position"
"""The properties of each message."""

NEW_KEY = "postgres.new-key"
"""A property of a tombstone: the key of the next row, which may be another spelling of the deleted key."""

ENDED = "sourceEnded"
"""A keyword of the newest schema of a topic that its mirror no longer writes to. Its value is the reason."""
