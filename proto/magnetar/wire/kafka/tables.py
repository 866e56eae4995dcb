"""Kafka's messages by API key. Pure. `make kafka-tables` generates them from its jar of clients."""

from magnetar.wire.kafka.fields import Field, Messages

MESSAGES = {
    0: Messages(
        "Produce",
        0,
        12,
        9,
        (
            Field("transactional_id", "string", first=3, nullable_from=3, default=None),
            Field("acks", "int16"),
            Field("timeout_ms", "int32"),
            Field(
                "topic_data",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partition_data",
                        "[]struct",
                        fields=(
                            Field("index", "int32"),
                            Field("records", "records", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
        ),
        (
            Field(
                "responses",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partition_responses",
                        "[]struct",
                        fields=(
                            Field("index", "int32"),
                            Field("error_code", "int16", default=0),
                            Field("base_offset", "int64"),
                            Field("log_append_time_ms", "int64", first=2, default=-1),
                            Field("log_start_offset", "int64", first=5, default=-1),
                            Field(
                                "record_errors",
                                "[]struct",
                                first=8,
                                default=[],
                                fields=(
                                    Field("batch_index", "int32", first=8),
                                    Field(
                                        "batch_index_error_message", "string", first=8, nullable_from=8, default=None
                                    ),
                                ),
                            ),
                            Field("error_message", "string", first=8, nullable_from=8, default=None),
                            Field(
                                "current_leader",
                                "struct",
                                first=10,
                                tag=0,
                                default=None,
                                fields=(
                                    Field("leader_id", "int32", first=10, default=-1),
                                    Field("leader_epoch", "int32", first=10, default=-1),
                                ),
                            ),
                        ),
                    ),
                ),
            ),
            Field("throttle_time_ms", "int32", first=1, default=0),
            Field(
                "node_endpoints",
                "[]struct",
                first=10,
                tag=0,
                default=[],
                fields=(
                    Field("node_id", "int32", first=10),
                    Field("host", "string", first=10),
                    Field("port", "int32", first=10),
                    Field("rack", "string", first=10, nullable_from=10, default=None),
                ),
            ),
        ),
    ),
    1: Messages(
        "Fetch",
        4,
        17,
        12,
        (
            Field("cluster_id", "string", first=12, nullable_from=12, tag=0, default=None),
            Field("replica_id", "int32", last=14, default=-1),
            Field(
                "replica_state",
                "struct",
                first=15,
                tag=1,
                default=None,
                fields=(
                    Field("replica_id", "int32", first=15, default=-1),
                    Field("replica_epoch", "int64", first=15, default=-1),
                ),
            ),
            Field("max_wait_ms", "int32"),
            Field("min_bytes", "int32"),
            Field("max_bytes", "int32", default=2147483647),
            Field("isolation_level", "int8", default=0),
            Field("session_id", "int32", first=7, default=0),
            Field("session_epoch", "int32", first=7, default=-1),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("topic", "string", last=12),
                    Field(
                        "topic_id",
                        "uuid",
                        first=13,
                        default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                    ),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition", "int32"),
                            Field("current_leader_epoch", "int32", first=9, default=-1),
                            Field("fetch_offset", "int64"),
                            Field("last_fetched_epoch", "int32", first=12, default=-1),
                            Field("log_start_offset", "int64", first=5, default=-1),
                            Field("partition_max_bytes", "int32"),
                            Field(
                                "replica_directory_id",
                                "uuid",
                                first=17,
                                tag=0,
                                default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                            ),
                        ),
                    ),
                ),
            ),
            Field(
                "forgotten_topics_data",
                "[]struct",
                first=7,
                fields=(
                    Field("topic", "string", first=7, last=12),
                    Field(
                        "topic_id",
                        "uuid",
                        first=13,
                        default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                    ),
                    Field("partitions", "[]int32", first=7),
                ),
            ),
            Field("rack_id", "string", first=11, default=""),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", first=7, default=0),
            Field("session_id", "int32", first=7, default=0),
            Field(
                "responses",
                "[]struct",
                fields=(
                    Field("topic", "string", last=12),
                    Field(
                        "topic_id",
                        "uuid",
                        first=13,
                        default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                    ),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("error_code", "int16", default=0),
                            Field("high_watermark", "int64"),
                            Field("last_stable_offset", "int64", default=-1),
                            Field("log_start_offset", "int64", first=5, default=-1),
                            Field(
                                "diverging_epoch",
                                "struct",
                                first=12,
                                tag=0,
                                default=None,
                                fields=(
                                    Field("epoch", "int32", first=12, default=-1),
                                    Field("end_offset", "int64", first=12, default=-1),
                                ),
                            ),
                            Field(
                                "current_leader",
                                "struct",
                                first=12,
                                tag=1,
                                default=None,
                                fields=(
                                    Field("leader_id", "int32", first=12, default=-1),
                                    Field("leader_epoch", "int32", first=12, default=-1),
                                ),
                            ),
                            Field(
                                "snapshot_id",
                                "struct",
                                first=12,
                                tag=2,
                                default=None,
                                fields=(
                                    Field("end_offset", "int64", default=-1),
                                    Field("epoch", "int32", default=-1),
                                ),
                            ),
                            Field(
                                "aborted_transactions",
                                "[]struct",
                                nullable_from=4,
                                default=None,
                                fields=(
                                    Field("producer_id", "int64"),
                                    Field("first_offset", "int64"),
                                ),
                            ),
                            Field("preferred_read_replica", "int32", first=11, default=-1),
                            Field("records", "records", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
            Field(
                "node_endpoints",
                "[]struct",
                first=16,
                tag=0,
                default=[],
                fields=(
                    Field("node_id", "int32", first=16),
                    Field("host", "string", first=16),
                    Field("port", "int32", first=16),
                    Field("rack", "string", first=16, nullable_from=16, default=None),
                ),
            ),
        ),
    ),
    2: Messages(
        "ListOffsets",
        1,
        10,
        6,
        (
            Field("replica_id", "int32"),
            Field("isolation_level", "int8", first=2),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("current_leader_epoch", "int32", first=4, default=-1),
                            Field("timestamp", "int64"),
                        ),
                    ),
                ),
            ),
            Field("timeout_ms", "int32", first=10),
        ),
        (
            Field("throttle_time_ms", "int32", first=2, default=0),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("error_code", "int16", default=0),
                            Field("timestamp", "int64", default=-1),
                            Field("offset", "int64", default=-1),
                            Field("leader_epoch", "int32", first=4, default=-1),
                        ),
                    ),
                ),
            ),
        ),
    ),
    3: Messages(
        "Metadata",
        0,
        13,
        9,
        (
            Field(
                "topics",
                "[]struct",
                nullable_from=1,
                default=None,
                fields=(
                    Field(
                        "topic_id",
                        "uuid",
                        first=10,
                        default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                    ),
                    Field("name", "string", nullable_from=10, default=None),
                ),
            ),
            Field("allow_auto_topic_creation", "bool", first=4, default=True),
            Field("include_cluster_authorized_operations", "bool", first=8, last=10),
            Field("include_topic_authorized_operations", "bool", first=8),
        ),
        (
            Field("throttle_time_ms", "int32", first=3, default=0),
            Field(
                "brokers",
                "[]struct",
                fields=(
                    Field("node_id", "int32"),
                    Field("host", "string"),
                    Field("port", "int32"),
                    Field("rack", "string", first=1, nullable_from=1, default=None),
                ),
            ),
            Field("cluster_id", "string", first=2, nullable_from=2, default=None),
            Field("controller_id", "int32", first=1, default=-1),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("name", "string", nullable_from=12, default=None),
                    Field(
                        "topic_id",
                        "uuid",
                        first=10,
                        default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                    ),
                    Field("is_internal", "bool", first=1, default=False),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("error_code", "int16", default=0),
                            Field("partition_index", "int32"),
                            Field("leader_id", "int32"),
                            Field("leader_epoch", "int32", first=7, default=-1),
                            Field("replica_nodes", "[]int32"),
                            Field("isr_nodes", "[]int32"),
                            Field("offline_replicas", "[]int32", first=5, default=[]),
                        ),
                    ),
                    Field("topic_authorized_operations", "int32", first=8, default=-2147483648),
                ),
            ),
            Field("cluster_authorized_operations", "int32", first=8, last=10, default=-2147483648),
            Field("error_code", "int16", first=13, default=0),
        ),
    ),
    8: Messages(
        "OffsetCommit",
        2,
        9,
        8,
        (
            Field("group_id", "string"),
            Field("generation_id_or_member_epoch", "int32", default=-1),
            Field("member_id", "string"),
            Field("group_instance_id", "string", first=7, nullable_from=7, default=None),
            Field("retention_time_ms", "int64", last=4, default=-1),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("committed_offset", "int64"),
                            Field("committed_leader_epoch", "int32", first=6, default=-1),
                            Field("committed_metadata", "string", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", first=3, default=0),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("error_code", "int16", default=0),
                        ),
                    ),
                ),
            ),
        ),
    ),
    9: Messages(
        "OffsetFetch",
        1,
        9,
        6,
        (
            Field("group_id", "string", last=7),
            Field(
                "topics",
                "[]struct",
                last=7,
                nullable_from=2,
                default=None,
                fields=(
                    Field("name", "string", last=7),
                    Field("partition_indexes", "[]int32", last=7),
                ),
            ),
            Field(
                "groups",
                "[]struct",
                first=8,
                fields=(
                    Field("group_id", "string", first=8),
                    Field("member_id", "string", first=9, nullable_from=9, default=None),
                    Field("member_epoch", "int32", first=9, default=-1),
                    Field(
                        "topics",
                        "[]struct",
                        first=8,
                        nullable_from=8,
                        default=None,
                        fields=(
                            Field("name", "string", first=8),
                            Field("partition_indexes", "[]int32", first=8),
                        ),
                    ),
                ),
            ),
            Field("require_stable", "bool", first=7, default=False),
        ),
        (
            Field("throttle_time_ms", "int32", first=3, default=0),
            Field(
                "topics",
                "[]struct",
                last=7,
                fields=(
                    Field("name", "string", last=7),
                    Field(
                        "partitions",
                        "[]struct",
                        last=7,
                        fields=(
                            Field("partition_index", "int32", last=7),
                            Field("committed_offset", "int64", last=7),
                            Field("committed_leader_epoch", "int32", first=5, last=7, default=-1),
                            Field("metadata", "string", last=7, nullable_from=0, default=None),
                            Field("error_code", "int16", last=7, default=0),
                        ),
                    ),
                ),
            ),
            Field("error_code", "int16", first=2, last=7, default=0),
            Field(
                "groups",
                "[]struct",
                first=8,
                fields=(
                    Field("group_id", "string", first=8),
                    Field(
                        "topics",
                        "[]struct",
                        first=8,
                        fields=(
                            Field("name", "string", first=8),
                            Field(
                                "partitions",
                                "[]struct",
                                first=8,
                                fields=(
                                    Field("partition_index", "int32", first=8),
                                    Field("committed_offset", "int64", first=8),
                                    Field("committed_leader_epoch", "int32", first=8, default=-1),
                                    Field("metadata", "string", first=8, nullable_from=8, default=None),
                                    Field("error_code", "int16", first=8, default=0),
                                ),
                            ),
                        ),
                    ),
                    Field("error_code", "int16", first=8, default=0),
                ),
            ),
        ),
    ),
    10: Messages(
        "FindCoordinator",
        0,
        3,
        3,
        (
            Field("key", "string"),
            Field("key_type", "int8", first=1, default=0),
        ),
        (
            Field("throttle_time_ms", "int32", first=1, default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", first=1, nullable_from=1, default=None),
            Field("node_id", "int32"),
            Field("host", "string"),
            Field("port", "int32"),
        ),
    ),
    11: Messages(
        "JoinGroup",
        0,
        7,
        6,
        (
            Field("group_id", "string"),
            Field("session_timeout_ms", "int32"),
            Field("rebalance_timeout_ms", "int32", first=1, default=-1),
            Field("member_id", "string"),
            Field("group_instance_id", "string", first=5, nullable_from=5, default=None),
            Field("protocol_type", "string"),
            Field(
                "protocols",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field("metadata", "bytes"),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", first=2, default=0),
            Field("error_code", "int16", default=0),
            Field("generation_id", "int32", default=-1),
            Field("protocol_type", "string", first=7, nullable_from=7, default=None),
            Field("protocol_name", "string", nullable_from=7, default=None),
            Field("leader", "string"),
            Field("member_id", "string"),
            Field(
                "members",
                "[]struct",
                fields=(
                    Field("member_id", "string"),
                    Field("group_instance_id", "string", first=5, nullable_from=5, default=None),
                    Field("metadata", "bytes"),
                ),
            ),
        ),
    ),
    12: Messages(
        "Heartbeat",
        0,
        4,
        4,
        (
            Field("group_id", "string"),
            Field("generation_id", "int32"),
            Field("member_id", "string"),
            Field("group_instance_id", "string", first=3, nullable_from=3, default=None),
        ),
        (
            Field("throttle_time_ms", "int32", first=1, default=0),
            Field("error_code", "int16", default=0),
        ),
    ),
    13: Messages(
        "LeaveGroup",
        0,
        4,
        4,
        (
            Field("group_id", "string"),
            Field("member_id", "string", last=2),
            Field(
                "members",
                "[]struct",
                first=3,
                fields=(
                    Field("member_id", "string", first=3),
                    Field("group_instance_id", "string", first=3, nullable_from=3, default=None),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", first=1, default=0),
            Field("error_code", "int16", default=0),
            Field(
                "members",
                "[]struct",
                first=3,
                fields=(
                    Field("member_id", "string", first=3),
                    Field("group_instance_id", "string", first=3, nullable_from=3, default=None),
                    Field("error_code", "int16", first=3, default=0),
                ),
            ),
        ),
    ),
    14: Messages(
        "SyncGroup",
        0,
        5,
        4,
        (
            Field("group_id", "string"),
            Field("generation_id", "int32"),
            Field("member_id", "string"),
            Field("group_instance_id", "string", first=3, nullable_from=3, default=None),
            Field("protocol_type", "string", first=5, nullable_from=5, default=None),
            Field("protocol_name", "string", first=5, nullable_from=5, default=None),
            Field(
                "assignments",
                "[]struct",
                fields=(
                    Field("member_id", "string"),
                    Field("assignment", "bytes"),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", first=1, default=0),
            Field("error_code", "int16", default=0),
            Field("protocol_type", "string", first=5, nullable_from=5, default=None),
            Field("protocol_name", "string", first=5, nullable_from=5, default=None),
            Field("assignment", "bytes"),
        ),
    ),
    15: Messages(
        "DescribeGroups",
        0,
        5,
        5,
        (
            Field("groups", "[]string"),
            Field("include_authorized_operations", "bool", first=3),
        ),
        (
            Field("throttle_time_ms", "int32", first=1, default=0),
            Field(
                "groups",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("group_id", "string"),
                    Field("group_state", "string"),
                    Field("protocol_type", "string"),
                    Field("protocol_data", "string"),
                    Field(
                        "members",
                        "[]struct",
                        fields=(
                            Field("member_id", "string"),
                            Field("group_instance_id", "string", first=4, nullable_from=4, default=None),
                            Field("client_id", "string"),
                            Field("client_host", "string"),
                            Field("member_metadata", "bytes"),
                            Field("member_assignment", "bytes"),
                        ),
                    ),
                    Field("authorized_operations", "int32", first=3, default=-2147483648),
                ),
            ),
        ),
    ),
    16: Messages(
        "ListGroups",
        0,
        5,
        3,
        (
            Field("states_filter", "[]string", first=4),
            Field("types_filter", "[]string", first=5),
        ),
        (
            Field("throttle_time_ms", "int32", first=1, default=0),
            Field("error_code", "int16", default=0),
            Field(
                "groups",
                "[]struct",
                fields=(
                    Field("group_id", "string"),
                    Field("protocol_type", "string"),
                    Field("group_state", "string", first=4),
                    Field("group_type", "string", first=5),
                ),
            ),
        ),
    ),
    17: Messages(
        "SaslHandshake",
        0,
        1,
        32767,
        (Field("mechanism", "string"),),
        (
            Field("error_code", "int16", default=0),
            Field("mechanisms", "[]string"),
        ),
    ),
    18: Messages(
        "ApiVersions",
        0,
        4,
        3,
        (
            Field("client_software_name", "string", first=3),
            Field("client_software_version", "string", first=3),
        ),
        (
            Field("error_code", "int16", default=0),
            Field(
                "api_keys",
                "[]struct",
                fields=(
                    Field("api_key", "int16"),
                    Field("min_version", "int16"),
                    Field("max_version", "int16"),
                ),
            ),
            Field("throttle_time_ms", "int32", first=1, default=0),
            Field(
                "supported_features",
                "[]struct",
                first=3,
                tag=0,
                default=[],
                fields=(
                    Field("name", "string", first=3),
                    Field("min_version", "int16", first=3),
                    Field("max_version", "int16", first=3),
                ),
            ),
            Field("finalized_features_epoch", "int64", first=3, tag=1, default=-1),
            Field(
                "finalized_features",
                "[]struct",
                first=3,
                tag=2,
                default=[],
                fields=(
                    Field("name", "string", first=3),
                    Field("max_version_level", "int16", first=3),
                    Field("min_version_level", "int16", first=3),
                ),
            ),
            Field("zk_migration_ready", "bool", first=3, tag=3, default=False),
        ),
    ),
    19: Messages(
        "CreateTopics",
        1,
        7,
        5,
        (
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field("num_partitions", "int32"),
                    Field("replication_factor", "int16"),
                    Field(
                        "assignments",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("broker_ids", "[]int32"),
                        ),
                    ),
                    Field(
                        "configs",
                        "[]struct",
                        fields=(
                            Field("name", "string"),
                            Field("value", "string", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
            Field("timeout_ms", "int32", default=60000),
            Field("validate_only", "bool", default=False),
        ),
        (
            Field("throttle_time_ms", "int32", first=2, default=0),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "topic_id",
                        "uuid",
                        first=7,
                        default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                    ),
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                    Field("topic_config_error_code", "int16", first=5, tag=0, default=0),
                    Field("num_partitions", "int32", first=5, default=-1),
                    Field("replication_factor", "int16", first=5, default=-1),
                    Field(
                        "configs",
                        "[]struct",
                        first=5,
                        nullable_from=5,
                        default=None,
                        fields=(
                            Field("name", "string", first=5),
                            Field("value", "string", first=5, nullable_from=5, default=None),
                            Field("read_only", "bool", first=5),
                            Field("config_source", "int8", first=5, default=-1),
                            Field("is_sensitive", "bool", first=5),
                        ),
                    ),
                ),
            ),
        ),
    ),
    20: Messages(
        "DeleteTopics",
        1,
        6,
        4,
        (
            Field(
                "topics",
                "[]struct",
                first=6,
                fields=(
                    Field("name", "string", first=6, nullable_from=6, default=None),
                    Field(
                        "topic_id",
                        "uuid",
                        first=6,
                        default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                    ),
                ),
            ),
            Field("topic_names", "[]string", last=5),
            Field("timeout_ms", "int32"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "responses",
                "[]struct",
                fields=(
                    Field("name", "string", nullable_from=6, default=None),
                    Field(
                        "topic_id",
                        "uuid",
                        first=6,
                        default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                    ),
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", first=5, nullable_from=5, default=None),
                ),
            ),
        ),
    ),
    21: Messages(
        "DeleteRecords",
        0,
        2,
        2,
        (
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("offset", "int64"),
                        ),
                    ),
                ),
            ),
            Field("timeout_ms", "int32"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("low_watermark", "int64"),
                            Field("error_code", "int16", default=0),
                        ),
                    ),
                ),
            ),
        ),
    ),
    22: Messages(
        "InitProducerId",
        0,
        5,
        2,
        (
            Field("transactional_id", "string", nullable_from=0, default=None),
            Field("transaction_timeout_ms", "int32"),
            Field("producer_id", "int64", first=3, default=-1),
            Field("producer_epoch", "int16", first=3, default=-1),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("producer_id", "int64", default=-1),
            Field("producer_epoch", "int16"),
        ),
    ),
    23: Messages(
        "OffsetForLeaderEpoch",
        0,
        4,
        4,
        (
            Field("replica_id", "int32", first=3, default=-2),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("topic", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition", "int32"),
                            Field("current_leader_epoch", "int32", first=2, default=-1),
                            Field("leader_epoch", "int32"),
                        ),
                    ),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", first=2, default=0),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("topic", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("error_code", "int16", default=0),
                            Field("partition", "int32"),
                            Field("leader_epoch", "int32", first=1, default=-1),
                            Field("end_offset", "int64", default=-1),
                        ),
                    ),
                ),
            ),
        ),
    ),
    24: Messages(
        "AddPartitionsToTxn",
        0,
        3,
        3,
        (
            Field("v3_and_below_transactional_id", "string"),
            Field("v3_and_below_producer_id", "int64"),
            Field("v3_and_below_producer_epoch", "int16"),
            Field(
                "v3_and_below_topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field("partitions", "[]int32"),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "results_by_topic_v3_and_below",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "results_by_partition",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("partition_error_code", "int16"),
                        ),
                    ),
                ),
            ),
        ),
    ),
    25: Messages(
        "AddOffsetsToTxn",
        0,
        4,
        3,
        (
            Field("transactional_id", "string"),
            Field("producer_id", "int64"),
            Field("producer_epoch", "int16"),
            Field("group_id", "string"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
        ),
    ),
    26: Messages(
        "EndTxn",
        0,
        5,
        3,
        (
            Field("transactional_id", "string"),
            Field("producer_id", "int64"),
            Field("producer_epoch", "int16"),
            Field("committed", "bool"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("producer_id", "int64", first=5, default=-1),
            Field("producer_epoch", "int16", first=5, default=-1),
        ),
    ),
    28: Messages(
        "TxnOffsetCommit",
        0,
        5,
        3,
        (
            Field("transactional_id", "string"),
            Field("group_id", "string"),
            Field("producer_id", "int64"),
            Field("producer_epoch", "int16"),
            Field("generation_id_or_member_epoch", "int32", first=3, default=-1),
            Field("member_id", "string", first=3, default=""),
            Field("group_instance_id", "string", first=3, nullable_from=3, default=None),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("committed_offset", "int64"),
                            Field("committed_leader_epoch", "int32", first=2, default=-1),
                            Field("committed_metadata", "string", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("error_code", "int16", default=0),
                        ),
                    ),
                ),
            ),
        ),
    ),
    29: Messages(
        "DescribeAcls",
        0,
        3,
        2,
        (
            Field("resource_type_filter", "int8"),
            Field("resource_name_filter", "string", nullable_from=0, default=None),
            Field("pattern_type_filter", "int8", first=1, default=3),
            Field("principal_filter", "string", nullable_from=0, default=None),
            Field("host_filter", "string", nullable_from=0, default=None),
            Field("operation", "int8"),
            Field("permission_type", "int8"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
            Field(
                "resources",
                "[]struct",
                fields=(
                    Field("resource_type", "int8"),
                    Field("resource_name", "string"),
                    Field("pattern_type", "int8", first=1, default=3),
                    Field(
                        "acls",
                        "[]struct",
                        fields=(
                            Field("principal", "string"),
                            Field("host", "string"),
                            Field("operation", "int8"),
                            Field("permission_type", "int8"),
                        ),
                    ),
                ),
            ),
        ),
    ),
    30: Messages(
        "CreateAcls",
        0,
        3,
        2,
        (
            Field(
                "creations",
                "[]struct",
                fields=(
                    Field("resource_type", "int8"),
                    Field("resource_name", "string"),
                    Field("resource_pattern_type", "int8", first=1, default=3),
                    Field("principal", "string"),
                    Field("host", "string"),
                    Field("operation", "int8"),
                    Field("permission_type", "int8"),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "results",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                ),
            ),
        ),
    ),
    31: Messages(
        "DeleteAcls",
        0,
        3,
        2,
        (
            Field(
                "filters",
                "[]struct",
                fields=(
                    Field("resource_type_filter", "int8"),
                    Field("resource_name_filter", "string", nullable_from=0, default=None),
                    Field("pattern_type_filter", "int8", first=1, default=3),
                    Field("principal_filter", "string", nullable_from=0, default=None),
                    Field("host_filter", "string", nullable_from=0, default=None),
                    Field("operation", "int8"),
                    Field("permission_type", "int8"),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "filter_results",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                    Field(
                        "matching_acls",
                        "[]struct",
                        fields=(
                            Field("error_code", "int16", default=0),
                            Field("error_message", "string", nullable_from=0, default=None),
                            Field("resource_type", "int8"),
                            Field("resource_name", "string"),
                            Field("pattern_type", "int8", first=1, default=3),
                            Field("principal", "string"),
                            Field("host", "string"),
                            Field("operation", "int8"),
                            Field("permission_type", "int8"),
                        ),
                    ),
                ),
            ),
        ),
    ),
    32: Messages(
        "DescribeConfigs",
        1,
        4,
        4,
        (
            Field(
                "resources",
                "[]struct",
                fields=(
                    Field("resource_type", "int8"),
                    Field("resource_name", "string"),
                    Field("configuration_keys", "[]string", nullable_from=0, default=None),
                ),
            ),
            Field("include_synonyms", "bool", default=False),
            Field("include_documentation", "bool", first=3, default=False),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "results",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                    Field("resource_type", "int8"),
                    Field("resource_name", "string"),
                    Field(
                        "configs",
                        "[]struct",
                        fields=(
                            Field("name", "string"),
                            Field("value", "string", nullable_from=0, default=None),
                            Field("read_only", "bool"),
                            Field("config_source", "int8", default=-1),
                            Field("is_sensitive", "bool"),
                            Field(
                                "synonyms",
                                "[]struct",
                                fields=(
                                    Field("name", "string"),
                                    Field("value", "string", nullable_from=0, default=None),
                                    Field("source", "int8"),
                                ),
                            ),
                            Field("config_type", "int8", first=3, default=0),
                            Field("documentation", "string", first=3, nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
        ),
    ),
    33: Messages(
        "AlterConfigs",
        0,
        2,
        2,
        (
            Field(
                "resources",
                "[]struct",
                fields=(
                    Field("resource_type", "int8"),
                    Field("resource_name", "string"),
                    Field(
                        "configs",
                        "[]struct",
                        fields=(
                            Field("name", "string"),
                            Field("value", "string", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
            Field("validate_only", "bool"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "responses",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                    Field("resource_type", "int8"),
                    Field("resource_name", "string"),
                ),
            ),
        ),
    ),
    34: Messages(
        "AlterReplicaLogDirs",
        0,
        2,
        2,
        (
            Field(
                "dirs",
                "[]struct",
                fields=(
                    Field("path", "string"),
                    Field(
                        "topics",
                        "[]struct",
                        fields=(
                            Field("name", "string"),
                            Field("partitions", "[]int32"),
                        ),
                    ),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "results",
                "[]struct",
                fields=(
                    Field("topic_name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("error_code", "int16", default=0),
                        ),
                    ),
                ),
            ),
        ),
    ),
    35: Messages(
        "DescribeLogDirs",
        1,
        4,
        2,
        (
            Field(
                "topics",
                "[]struct",
                nullable_from=0,
                default=None,
                fields=(
                    Field("topic", "string"),
                    Field("partitions", "[]int32"),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", first=3, default=0),
            Field(
                "results",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("log_dir", "string"),
                    Field(
                        "topics",
                        "[]struct",
                        fields=(
                            Field("name", "string"),
                            Field(
                                "partitions",
                                "[]struct",
                                fields=(
                                    Field("partition_index", "int32"),
                                    Field("partition_size", "int64"),
                                    Field("offset_lag", "int64"),
                                    Field("is_future_key", "bool"),
                                ),
                            ),
                        ),
                    ),
                    Field("total_bytes", "int64", first=4, default=-1),
                    Field("usable_bytes", "int64", first=4, default=-1),
                ),
            ),
        ),
    ),
    36: Messages(
        "SaslAuthenticate",
        0,
        2,
        2,
        (Field("auth_bytes", "bytes"),),
        (
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
            Field("auth_bytes", "bytes"),
            Field("session_lifetime_ms", "int64", first=1, default=0),
        ),
    ),
    37: Messages(
        "CreatePartitions",
        0,
        3,
        2,
        (
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field("count", "int32"),
                    Field(
                        "assignments",
                        "[]struct",
                        nullable_from=0,
                        default=None,
                        fields=(Field("broker_ids", "[]int32"),),
                    ),
                ),
            ),
            Field("timeout_ms", "int32"),
            Field("validate_only", "bool"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "results",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                ),
            ),
        ),
    ),
    38: Messages(
        "CreateDelegationToken",
        0,
        3,
        2,
        (
            Field("owner_principal_type", "string", first=3, nullable_from=3, default=None),
            Field("owner_principal_name", "string", first=3, nullable_from=3, default=None),
            Field(
                "renewers",
                "[]struct",
                fields=(
                    Field("principal_type", "string"),
                    Field("principal_name", "string"),
                ),
            ),
            Field("max_lifetime_ms", "int64"),
        ),
        (
            Field("error_code", "int16", default=0),
            Field("principal_type", "string"),
            Field("principal_name", "string"),
            Field("token_requester_principal_type", "string", first=3),
            Field("token_requester_principal_name", "string", first=3),
            Field("issue_timestamp_ms", "int64"),
            Field("expiry_timestamp_ms", "int64"),
            Field("max_timestamp_ms", "int64"),
            Field("token_id", "string"),
            Field("hmac", "bytes"),
            Field("throttle_time_ms", "int32", default=0),
        ),
    ),
    39: Messages(
        "RenewDelegationToken",
        0,
        2,
        2,
        (
            Field("hmac", "bytes"),
            Field("renew_period_ms", "int64"),
        ),
        (
            Field("error_code", "int16", default=0),
            Field("expiry_timestamp_ms", "int64"),
            Field("throttle_time_ms", "int32", default=0),
        ),
    ),
    40: Messages(
        "ExpireDelegationToken",
        0,
        2,
        2,
        (
            Field("hmac", "bytes"),
            Field("expiry_time_period_ms", "int64"),
        ),
        (
            Field("error_code", "int16", default=0),
            Field("expiry_timestamp_ms", "int64"),
            Field("throttle_time_ms", "int32", default=0),
        ),
    ),
    41: Messages(
        "DescribeDelegationToken",
        0,
        3,
        2,
        (
            Field(
                "owners",
                "[]struct",
                nullable_from=0,
                default=None,
                fields=(
                    Field("principal_type", "string"),
                    Field("principal_name", "string"),
                ),
            ),
        ),
        (
            Field("error_code", "int16", default=0),
            Field(
                "tokens",
                "[]struct",
                fields=(
                    Field("principal_type", "string"),
                    Field("principal_name", "string"),
                    Field("token_requester_principal_type", "string", first=3),
                    Field("token_requester_principal_name", "string", first=3),
                    Field("issue_timestamp", "int64"),
                    Field("expiry_timestamp", "int64"),
                    Field("max_timestamp", "int64"),
                    Field("token_id", "string"),
                    Field("hmac", "bytes"),
                    Field(
                        "renewers",
                        "[]struct",
                        fields=(
                            Field("principal_type", "string"),
                            Field("principal_name", "string"),
                        ),
                    ),
                ),
            ),
            Field("throttle_time_ms", "int32", default=0),
        ),
    ),
    42: Messages(
        "DeleteGroups",
        0,
        2,
        2,
        (Field("groups_names", "[]string"),),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "results",
                "[]struct",
                fields=(
                    Field("group_id", "string"),
                    Field("error_code", "int16", default=0),
                ),
            ),
        ),
    ),
    43: Messages(
        "ElectLeaders",
        0,
        2,
        2,
        (
            Field("election_type", "int8", first=1),
            Field(
                "topic_partitions",
                "[]struct",
                nullable_from=0,
                default=None,
                fields=(
                    Field("topic", "string"),
                    Field("partitions", "[]int32"),
                ),
            ),
            Field("timeout_ms", "int32", default=60000),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", first=1, default=0),
            Field(
                "replica_election_results",
                "[]struct",
                fields=(
                    Field("topic", "string"),
                    Field(
                        "partition_result",
                        "[]struct",
                        fields=(
                            Field("partition_id", "int32"),
                            Field("error_code", "int16", default=0),
                            Field("error_message", "string", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
        ),
    ),
    44: Messages(
        "IncrementalAlterConfigs",
        0,
        1,
        1,
        (
            Field(
                "resources",
                "[]struct",
                fields=(
                    Field("resource_type", "int8"),
                    Field("resource_name", "string"),
                    Field(
                        "configs",
                        "[]struct",
                        fields=(
                            Field("name", "string"),
                            Field("config_operation", "int8"),
                            Field("value", "string", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
            Field("validate_only", "bool"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "responses",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                    Field("resource_type", "int8"),
                    Field("resource_name", "string"),
                ),
            ),
        ),
    ),
    45: Messages(
        "AlterPartitionReassignments",
        0,
        0,
        0,
        (
            Field("timeout_ms", "int32", default=60000),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("replicas", "[]int32", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
            Field(
                "responses",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("error_code", "int16", default=0),
                            Field("error_message", "string", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
        ),
    ),
    46: Messages(
        "ListPartitionReassignments",
        0,
        0,
        0,
        (
            Field("timeout_ms", "int32", default=60000),
            Field(
                "topics",
                "[]struct",
                nullable_from=0,
                default=None,
                fields=(
                    Field("name", "string"),
                    Field("partition_indexes", "[]int32"),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("replicas", "[]int32"),
                            Field("adding_replicas", "[]int32"),
                            Field("removing_replicas", "[]int32"),
                        ),
                    ),
                ),
            ),
        ),
    ),
    47: Messages(
        "OffsetDelete",
        0,
        0,
        32767,
        (
            Field("group_id", "string"),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field("partitions", "[]struct", fields=(Field("partition_index", "int32"),)),
                ),
            ),
        ),
        (
            Field("error_code", "int16", default=0),
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("error_code", "int16", default=0),
                        ),
                    ),
                ),
            ),
        ),
    ),
    48: Messages(
        "DescribeClientQuotas",
        0,
        1,
        1,
        (
            Field(
                "components",
                "[]struct",
                fields=(
                    Field("entity_type", "string"),
                    Field("match_type", "int8"),
                    Field("match", "string", nullable_from=0, default=None),
                ),
            ),
            Field("strict", "bool"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
            Field(
                "entries",
                "[]struct",
                nullable_from=0,
                default=None,
                fields=(
                    Field(
                        "entity",
                        "[]struct",
                        fields=(
                            Field("entity_type", "string"),
                            Field("entity_name", "string", nullable_from=0, default=None),
                        ),
                    ),
                    Field(
                        "values",
                        "[]struct",
                        fields=(
                            Field("key", "string"),
                            Field("value", "float64"),
                        ),
                    ),
                ),
            ),
        ),
    ),
    49: Messages(
        "AlterClientQuotas",
        0,
        1,
        1,
        (
            Field(
                "entries",
                "[]struct",
                fields=(
                    Field(
                        "entity",
                        "[]struct",
                        fields=(
                            Field("entity_type", "string"),
                            Field("entity_name", "string", nullable_from=0, default=None),
                        ),
                    ),
                    Field(
                        "ops",
                        "[]struct",
                        fields=(
                            Field("key", "string"),
                            Field("value", "float64"),
                            Field("remove", "bool"),
                        ),
                    ),
                ),
            ),
            Field("validate_only", "bool"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "entries",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                    Field(
                        "entity",
                        "[]struct",
                        fields=(
                            Field("entity_type", "string"),
                            Field("entity_name", "string", nullable_from=0, default=None),
                        ),
                    ),
                ),
            ),
        ),
    ),
    50: Messages(
        "DescribeUserScramCredentials",
        0,
        0,
        0,
        (Field("users", "[]struct", nullable_from=0, default=None, fields=(Field("name", "string"),)),),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
            Field(
                "results",
                "[]struct",
                fields=(
                    Field("user", "string"),
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                    Field(
                        "credential_infos",
                        "[]struct",
                        fields=(
                            Field("mechanism", "int8"),
                            Field("iterations", "int32"),
                        ),
                    ),
                ),
            ),
        ),
    ),
    51: Messages(
        "AlterUserScramCredentials",
        0,
        0,
        0,
        (
            Field(
                "deletions",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field("mechanism", "int8"),
                ),
            ),
            Field(
                "upsertions",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field("mechanism", "int8"),
                    Field("iterations", "int32"),
                    Field("salt", "bytes"),
                    Field("salted_password", "bytes"),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "results",
                "[]struct",
                fields=(
                    Field("user", "string"),
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                ),
            ),
        ),
    ),
    55: Messages(
        "DescribeQuorum",
        0,
        2,
        0,
        (
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("topic_name", "string"),
                    Field("partitions", "[]struct", fields=(Field("partition_index", "int32"),)),
                ),
            ),
        ),
        (
            Field("error_code", "int16", default=0),
            Field("error_message", "string", first=2, nullable_from=2, default=None),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("topic_name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("error_code", "int16", default=0),
                            Field("error_message", "string", first=2, nullable_from=2, default=None),
                            Field("leader_id", "int32"),
                            Field("leader_epoch", "int32"),
                            Field("high_watermark", "int64"),
                            Field(
                                "current_voters",
                                "[]struct",
                                fields=(
                                    Field("replica_id", "int32"),
                                    Field(
                                        "replica_directory_id",
                                        "uuid",
                                        first=2,
                                        default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                                    ),
                                    Field("log_end_offset", "int64"),
                                    Field("last_fetch_timestamp", "int64", first=1, default=-1),
                                    Field("last_caught_up_timestamp", "int64", first=1, default=-1),
                                ),
                            ),
                            Field(
                                "observers",
                                "[]struct",
                                fields=(
                                    Field("replica_id", "int32"),
                                    Field(
                                        "replica_directory_id",
                                        "uuid",
                                        first=2,
                                        default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                                    ),
                                    Field("log_end_offset", "int64"),
                                    Field("last_fetch_timestamp", "int64", first=1, default=-1),
                                    Field("last_caught_up_timestamp", "int64", first=1, default=-1),
                                ),
                            ),
                        ),
                    ),
                ),
            ),
            Field(
                "nodes",
                "[]struct",
                first=2,
                fields=(
                    Field("node_id", "int32", first=2),
                    Field(
                        "listeners",
                        "[]struct",
                        first=2,
                        fields=(
                            Field("name", "string", first=2),
                            Field("host", "string", first=2),
                            Field("port", "uint16", first=2),
                        ),
                    ),
                ),
            ),
        ),
    ),
    57: Messages(
        "UpdateFeatures",
        0,
        2,
        0,
        (
            Field("timeout_ms", "int32", default=60000),
            Field(
                "feature_updates",
                "[]struct",
                fields=(
                    Field("feature", "string"),
                    Field("max_version_level", "int16"),
                    Field("allow_downgrade", "bool", last=0),
                    Field("upgrade_type", "int8", first=1, default=1),
                ),
            ),
            Field("validate_only", "bool", first=1, default=False),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
            Field(
                "results",
                "[]struct",
                last=1,
                fields=(
                    Field("feature", "string"),
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                ),
            ),
        ),
    ),
    60: Messages(
        "DescribeCluster",
        0,
        2,
        0,
        (
            Field("include_cluster_authorized_operations", "bool"),
            Field("endpoint_type", "int8", first=1, default=1),
            Field("include_fenced_brokers", "bool", first=2),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
            Field("endpoint_type", "int8", first=1, default=1),
            Field("cluster_id", "string"),
            Field("controller_id", "int32", default=-1),
            Field(
                "brokers",
                "[]struct",
                fields=(
                    Field("broker_id", "int32"),
                    Field("host", "string"),
                    Field("port", "int32"),
                    Field("rack", "string", nullable_from=0, default=None),
                    Field("is_fenced", "bool", first=2, default=False),
                ),
            ),
            Field("cluster_authorized_operations", "int32", default=-2147483648),
        ),
    ),
    61: Messages(
        "DescribeProducers",
        0,
        0,
        0,
        (
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field("partition_indexes", "[]int32"),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "topics",
                "[]struct",
                fields=(
                    Field("name", "string"),
                    Field(
                        "partitions",
                        "[]struct",
                        fields=(
                            Field("partition_index", "int32"),
                            Field("error_code", "int16", default=0),
                            Field("error_message", "string", nullable_from=0, default=None),
                            Field(
                                "active_producers",
                                "[]struct",
                                fields=(
                                    Field("producer_id", "int64"),
                                    Field("producer_epoch", "int32"),
                                    Field("last_sequence", "int32", default=-1),
                                    Field("last_timestamp", "int64", default=-1),
                                    Field("coordinator_epoch", "int32"),
                                    Field("current_txn_start_offset", "int64", default=-1),
                                ),
                            ),
                        ),
                    ),
                ),
            ),
        ),
    ),
    64: Messages(
        "UnregisterBroker",
        0,
        0,
        0,
        (Field("broker_id", "int32"),),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
        ),
    ),
    65: Messages(
        "DescribeTransactions",
        0,
        0,
        0,
        (Field("transactional_ids", "[]string"),),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "transaction_states",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("transactional_id", "string"),
                    Field("transaction_state", "string"),
                    Field("transaction_timeout_ms", "int32"),
                    Field("transaction_start_time_ms", "int64"),
                    Field("producer_id", "int64"),
                    Field("producer_epoch", "int16"),
                    Field(
                        "topics",
                        "[]struct",
                        fields=(
                            Field("topic", "string"),
                            Field("partitions", "[]int32"),
                        ),
                    ),
                ),
            ),
        ),
    ),
    66: Messages(
        "ListTransactions",
        0,
        1,
        0,
        (
            Field("state_filters", "[]string"),
            Field("producer_id_filters", "[]int64"),
            Field("duration_filter", "int64", first=1, default=-1),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("unknown_state_filters", "[]string"),
            Field(
                "transaction_states",
                "[]struct",
                fields=(
                    Field("transactional_id", "string"),
                    Field("producer_id", "int64"),
                    Field("transaction_state", "string"),
                ),
            ),
        ),
    ),
    68: Messages(
        "ConsumerGroupHeartbeat",
        0,
        1,
        0,
        (
            Field("group_id", "string"),
            Field("member_id", "string"),
            Field("member_epoch", "int32"),
            Field("instance_id", "string", nullable_from=0, default=None),
            Field("rack_id", "string", nullable_from=0, default=None),
            Field("rebalance_timeout_ms", "int32", default=-1),
            Field("subscribed_topic_names", "[]string", nullable_from=0, default=None),
            Field("subscribed_topic_regex", "string", first=1, nullable_from=1, default=None),
            Field("server_assignor", "string", nullable_from=0, default=None),
            Field(
                "topic_partitions",
                "[]struct",
                nullable_from=0,
                default=None,
                fields=(
                    Field(
                        "topic_id", "uuid", default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"
                    ),
                    Field("partitions", "[]int32"),
                ),
            ),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
            Field("member_id", "string", nullable_from=0, default=None),
            Field("member_epoch", "int32"),
            Field("heartbeat_interval_ms", "int32"),
            Field(
                "assignment",
                "struct",
                nullable_from=0,
                default=None,
                fields=(
                    Field(
                        "topic_partitions",
                        "[]struct",
                        fields=(
                            Field(
                                "topic_id",
                                "uuid",
                                default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                            ),
                            Field("partitions", "[]int32"),
                        ),
                    ),
                ),
            ),
        ),
    ),
    69: Messages(
        "ConsumerGroupDescribe",
        0,
        1,
        0,
        (
            Field("group_ids", "[]string"),
            Field("include_authorized_operations", "bool"),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field(
                "groups",
                "[]struct",
                fields=(
                    Field("error_code", "int16", default=0),
                    Field("error_message", "string", nullable_from=0, default=None),
                    Field("group_id", "string"),
                    Field("group_state", "string"),
                    Field("group_epoch", "int32"),
                    Field("assignment_epoch", "int32"),
                    Field("assignor_name", "string"),
                    Field(
                        "members",
                        "[]struct",
                        fields=(
                            Field("member_id", "string"),
                            Field("instance_id", "string", nullable_from=0, default=None),
                            Field("rack_id", "string", nullable_from=0, default=None),
                            Field("member_epoch", "int32"),
                            Field("client_id", "string"),
                            Field("client_host", "string"),
                            Field("subscribed_topic_names", "[]string"),
                            Field("subscribed_topic_regex", "string", nullable_from=0, default=None),
                            Field(
                                "assignment",
                                "struct",
                                fields=(
                                    Field(
                                        "topic_partitions",
                                        "[]struct",
                                        fields=(
                                            Field(
                                                "topic_id",
                                                "uuid",
                                                default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                                            ),
                                            Field("topic_name", "string"),
                                            Field("partitions", "[]int32"),
                                        ),
                                    ),
                                ),
                            ),
                            Field(
                                "target_assignment",
                                "struct",
                                fields=(
                                    Field(
                                        "topic_partitions",
                                        "[]struct",
                                        fields=(
                                            Field(
                                                "topic_id",
                                                "uuid",
                                                default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                                            ),
                                            Field("topic_name", "string"),
                                            Field("partitions", "[]int32"),
                                        ),
                                    ),
                                ),
                            ),
                            Field("member_type", "int8", first=1, default=-1),
                        ),
                    ),
                    Field("authorized_operations", "int32", default=-2147483648),
                ),
            ),
        ),
    ),
    76: Messages(
        "ShareGroupHeartbeat",
        1,
        1,
        0,
        (
            Field("group_id", "string"),
            Field("member_id", "string"),
            Field("member_epoch", "int32"),
            Field("rack_id", "string", nullable_from=0, default=None),
            Field("subscribed_topic_names", "[]string", nullable_from=0, default=None),
        ),
        (
            Field("throttle_time_ms", "int32", default=0),
            Field("error_code", "int16", default=0),
            Field("error_message", "string", nullable_from=0, default=None),
            Field("member_id", "string", nullable_from=0, default=None),
            Field("member_epoch", "int32"),
            Field("heartbeat_interval_ms", "int32"),
            Field(
                "assignment",
                "struct",
                nullable_from=0,
                default=None,
                fields=(
                    Field(
                        "topic_partitions",
                        "[]struct",
                        fields=(
                            Field(
                                "topic_id",
                                "uuid",
                                default=b"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
                            ),
                            Field("partitions", "[]int32"),
                        ),
                    ),
                ),
            ),
        ),
    ),
}
