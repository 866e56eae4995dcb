"""The access rule for each RPC method of a broker.

Every method needs an entry here, or the broker fails to start.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping

from magnetar.node.authorization import Rule

BROKER_SERVICE: Mapping[str, Rule] = {
    "Resolve": Rule.TOPIC,
    "WatchLayout": Rule.TOPIC,
    "WatchTopics": Rule.TOPIC,
    "RegisterProducer": Rule.PRODUCE,
    "ClaimTopic": Rule.PRODUCE,
    "Produce": Rule.PRODUCE,
    "Consume": Rule.CONSUME,
}

ADMIN_SERVICE: Mapping[str, Rule] = {
    "ListTopics": Rule.DESCRIBE,
    "DescribeTopic": Rule.DESCRIBE,
    "ListSubscriptions": Rule.DESCRIBE,
    "SearchSubscriptions": Rule.DESCRIBE,
    "CreateSubscription": Rule.CONSUME,
    "DescribeSubscription": Rule.CONSUME,
    "ExplainSubscription": Rule.CONSUME,
    "PeekSubscription": Rule.CONSUME,
    "LocateMessage": Rule.CONSUME,
    "SeekSubscription": Rule.CONSUME,
    "SkipMessages": Rule.SKIP,
    "DeleteSubscription": Rule.CONSUME,
    "CreateTopic": Rule.ADMIN,
    "AddPartitions": Rule.ADMIN,
    "ShareTopic": Rule.ADMIN,
    "DeleteTopic": Rule.ADMIN,
    "SplitShard": Rule.ADMIN,
    "MergeShards": Rule.ADMIN,
    "ConfigurePolicy": Rule.ADMIN,
    "CompactTopic": Rule.ADMIN,
    "ConfigureLimits": Rule.VIEW,
    "ListLimits": Rule.VIEW,
    "ConfigureTier": Rule.VIEW,
    "OffloadTopic": Rule.OPERATE,
    "VerifyArchive": Rule.OPERATE,
    "RestoreTopic": Rule.OPERATE,
    "ListLedgers": Rule.ADMIN,
    "DescribeLedger": Rule.OPERATE,
    "VerifyLedger": Rule.OPERATE,
    "RecoverLedger": Rule.OPERATE,
    "ClusterHealth": Rule.VIEW,
    "DescribeTraffic": Rule.VIEW,
    "DescribeUsage": Rule.VIEW,
    "DescribeBroker": Rule.VIEW,
    "ClusterLevel": Rule.DESCRIBE,
    "ListBrokers": Rule.VIEW,
    "ListBookies": Rule.VIEW,
    "DrainBroker": Rule.OPERATE,
    "UndrainBroker": Rule.OPERATE,
    "DrainBookie": Rule.OPERATE,
    "UndrainBookie": Rule.OPERATE,
    "DecommissionBookie": Rule.OPERATE,
    "ForgetDisk": Rule.OPERATE,
    "ConfigureRepair": Rule.VIEW,
    "PlanRebalance": Rule.OPERATE,
    "ApplyRebalance": Rule.OPERATE,
    "RollBackRebalance": Rule.OPERATE,
    "ChangeRebalance": Rule.OPERATE,
    "ListRebalances": Rule.VIEW,
    "DescribeRebalance": Rule.VIEW,
    "ListRebalanceMoves": Rule.VIEW,
    "MoveShard": Rule.MOVE,
    "DescribeShard": Rule.BROKERS,
    "SettleSubscription": Rule.BROKERS,
    "ReceiveShard": Rule.BROKERS,
    "TakeShard": Rule.BROKERS,
    "AskHandOff": Rule.BROKERS,
    "ReportLoads": Rule.BROKERS,
    "ReportUnattended": Rule.BROKERS,
    "ReportOpenLedgers": Rule.BROKERS,
    "ReportStorage": Rule.BROKERS,
    "OffloadShard": Rule.BROKERS,
    "CompactShard": Rule.BROKERS,
    "DropKeys": Rule.BROKERS,
    "ReportTier": Rule.BROKERS,
    "ReportDemand": Rule.BROKERS,
    "ReportGroups": Rule.BROKERS,
    "ReportSettings": Rule.BROKERS,
}

SCHEMA_SERVICE: Mapping[str, Rule] = {
    "RegisterSchema": Rule.PRODUCE,
    "CheckSchema": Rule.PRODUCE,
    "ReadSchemas": Rule.DESCRIBE,
    "ListSubjects": Rule.DESCRIBE,
    "DescribeSubject": Rule.DESCRIBE,
    "DeleteSubject": Rule.SCHEMAS,
    "ConfigureSubject": Rule.DESCRIBE,
    "ImportSchema": Rule.OPERATE,
}
"""The handlers also check the caller's permission on the topic that a schema subject belongs to."""

TRANSACTION_SERVICE: Mapping[str, Rule] = {
    "InitTransaction": Rule.TOPIC,
    "EndTransaction": Rule.TOPIC,
    "ListTransactions": Rule.VIEW,
    "AbortTransaction": Rule.OPERATE,
    "JoinTransaction": Rule.BROKERS,
    "SettleTransaction": Rule.BROKERS,
    "ReportAborted": Rule.BROKERS,
}
"""EndTransaction also checks that the caller owns the id and has a permission on the topic of each participant."""

GEO_SERVICE: Mapping[str, Rule] = {
    "GreetPeer": Rule.REPLICATE,
    "DescribeLink": Rule.REPLICATE,
    "ExchangeMarker": Rule.REPLICATE,
    "ExchangeState": Rule.REPLICATE,
    "CompareSchemas": Rule.REPLICATE,
    "CopySchemas": Rule.REPLICATE,
    "ListSubjectCopies": Rule.REPLICATE,
    "ListDefinitions": Rule.REPLICATE,
    "RefreshDefinitions": Rule.REPLICATE,
    "DescribeStandby": Rule.REPLICATE,
    "ResolveCopy": Rule.REPLICATE,
    "Replicate": Rule.REPLICATE,
    "SyncSubscriptions": Rule.REPLICATE,
    "ReportAcks": Rule.REPLICATE,
}

GEO_ADMIN_SERVICE: Mapping[str, Rule] = {
    "AddPeer": Rule.OPERATE,
    "RemovePeer": Rule.OPERATE,
    "ListPeers": Rule.VIEW,
    "ListGeo": Rule.VIEW,
    "DescribeGeo": Rule.DESCRIBE,
    "ReportGeo": Rule.BROKERS,
    "MoveGroupCursor": Rule.BROKERS,
    "DrainGroups": Rule.BROKERS,
    "EnableGeo": Rule.ADMIN,
    "DisableGeo": Rule.ADMIN,
    "ConfigureGeo": Rule.ADMIN,
    "SwitchPrimary": Rule.ADMIN,
    "DrainShard": Rule.BROKERS,
    "FailOver": Rule.ADMIN,
    "ReseedTopic": Rule.ADMIN,
    "ActOnShard": Rule.BROKERS,
}

ACCESS_SERVICE: Mapping[str, Rule] = {
    "ChangeGrant": Rule.GRANTS,
    "ListGrants": Rule.GRANTS,
    "CheckAccess": Rule.GRANTS,
    "ConfigureAccess": Rule.OPERATE,
    "CreateToken": Rule.OPERATE,
    "ListTokens": Rule.OPERATE,
    "RevokeToken": Rule.OPERATE,
    "WhoAmI": Rule.ANYONE,
}
