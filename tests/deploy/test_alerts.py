"""Each alert fires when what it names has happened, and none does in a cluster that is well."""

import json
import re
import shutil
import subprocess
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]
RULES = ROOT / "deploy/prometheus/alerts.yaml"
ALERTS = [rule["alert"] for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]
LOOKED_AT = "7h"
"""Later than the longest time for which a reason has to last."""
IS_0, IS_1 = "0x220", "1x220"
RISES = "0+120x220"
"""As a clock does that is looked at every two minutes."""
PAUSED_AGE = 'magnetar_subscription_oldest_seconds{topic="t",subscription="paused"}'

WELL = {
    'magnetar_subscription_paused{topic="t",subscription="paused"}': "1 stale " * 110,
    PAUSED_AGE: "20x220",
    'up{job="magnetar-metadata"}': IS_1,
    'up{job="magnetar-bookies"}': IS_1,
    'up{job="magnetar-brokers"}': IS_1,
    'process_start_time_seconds{job="magnetar-bookies"}': IS_1,
    'process_open_fds{job="magnetar-bookies"}': "80x220",
    'process_max_fds{job="magnetar-bookies"}': "1000x220",
    "magnetar_certificate_expires_seconds": "3e6-120x220",
    "magnetar_certificate_unusable": IS_0,
    "magnetar_jwt_keys_current": IS_1,
    "magnetar_bookie_read_only": IS_0,
    "magnetar_bookie_disk_free_bytes": "500e9-1000x220",
    "magnetar_bookie_limbo": IS_0,
    "magnetar_broker_compaction_overdue_seconds": IS_0,
    "magnetar_tier_upload_lag_seconds": IS_0,
    "magnetar_tier_damaged_objects": IS_0,
    "magnetar_tier_conflict": IS_0,
    "magnetar_broker_expiry_paused": IS_0,
    "magnetar_broker_metadata_full_in_seconds": "3e6x220",
    "magnetar_bookie_damaged_entries_total": IS_0,
    'magnetar_bookie_commit_seconds_bucket{le="0.1"}': RISES,
    'magnetar_bookie_commit_seconds_bucket{le="1"}': RISES,
    'magnetar_bookie_commit_seconds_bucket{le="+Inf"}': RISES,
    "magnetar_bookie_garbage_bytes": "2e9x220",
    "magnetar_bookie_kept_bytes": "1e9x220",
    "magnetar_bookie_stored_bytes": "10e9x220",
    "magnetar_bookie_aborted_collections_total": IS_0,
    "magnetar_ledger_failed_reads_total": IS_0,
    "magnetar_broker_shard_load_failures_total": IS_0,
    'magnetar_ledger_lost_total{reason="fenced"}': IS_0,
    'magnetar_broker_refusals_total{reason="internal"}': IS_0,
    'magnetar_subscription_oldest_seconds{topic="t",subscription="s"}': "20x220",
    'magnetar_subscription_backlog_messages{topic="t.s.dead",subscription="redrive"}': IS_0,
    'magnetar_subscription_oldest_seconds{topic="t.s.dead",subscription="redrive"}': "4000x220",
    "magnetar_broker_quota_refusals_total": IS_0,
    "magnetar_broker_schedule_late_seconds": IS_0,
    "magnetar_broker_trim_failures_total": IS_0,
    "magnetar_broker_failing_tasks": IS_0,
    "magnetar_repair_last_audit_timestamp_seconds": RISES,
    "magnetar_repair_under_replicated_ledgers": IS_0,
    'magnetar_repair_ledgers_below_policy{copies="one"}': IS_0,
    'magnetar_repair_ledgers_below_policy{copies="several"}': IS_0,
    "magnetar_repair_ledgers_lacking_racks": IS_0,
    "magnetar_repair_unassigned_tasks": IS_0,
    "magnetar_broker_rebalance_problems": IS_0,
    'magnetar_repair_balancing_state{state="blocked"}': IS_0,
    'magnetar_repair_balancing_state{state="held"}': IS_0,
    "magnetar_repair_balancing_skew": IS_1,
    "magnetar_repair_scrub_findings_total": IS_0,
    'magnetar_broker_hand_offs_total{outcome="stayed"}': IS_0,
    'magnetar_metadata_request_seconds_bucket{le="0.5"}': RISES,
    'magnetar_metadata_request_seconds_bucket{le="1"}': RISES,
    'magnetar_metadata_request_seconds_bucket{le="+Inf"}': RISES,
    'magnetar_geo_link_up{namespace="a/b"}': IS_1,
    'magnetar_geo_lag_seconds{namespace="a/b"}': IS_1,
    'magnetar_geo_ack_lag_messages{namespace="a/b"}': "500x220",
    'magnetar_geo_dropped_messages_total{namespace="a/b"}': IS_0,
}
WRONG = {
    "MagnetarMetadataDown": ('up{job="magnetar-metadata"}', IS_0),
    "MagnetarBookieDown": ('up{job="magnetar-bookies"}', IS_0),
    "MagnetarBrokerDown": ('up{job="magnetar-brokers"}', IS_0),
    "MagnetarRestarts": ('process_start_time_seconds{job="magnetar-bookies"}', RISES),
    "MagnetarFilesRunOut": ('process_open_fds{job="magnetar-bookies"}', "900x220"),
    "MagnetarCertificateExpires": ("magnetar_certificate_expires_seconds", "1e5-120x220"),
    "MagnetarCertificateUnusable": ("magnetar_certificate_unusable", IS_1),
    "MagnetarJwtKeysUnreadable": ("magnetar_jwt_keys_current", IS_0),
    "MagnetarBookieReadOnly": ("magnetar_bookie_read_only", IS_1),
    "MagnetarBookieDiskFills": ("magnetar_bookie_disk_free_bytes", "500e9-2e9x220"),
    "MagnetarBookieInLimbo": ("magnetar_bookie_limbo", IS_1),
    "MagnetarBookieDamage": ("magnetar_bookie_damaged_entries_total", RISES),
    "MagnetarBookieSlowSync": ('magnetar_bookie_commit_seconds_bucket{le="0.1"}', IS_0),
    "MagnetarBookieGarbage": ("magnetar_bookie_garbage_bytes", "6e9x220"),
    "MagnetarCollectionAborted": ("magnetar_bookie_aborted_collections_total", RISES),
    "MagnetarReadsFail": ("magnetar_ledger_failed_reads_total", RISES),
    "MagnetarShardsDoNotOpen": ("magnetar_broker_shard_load_failures_total", RISES),
    "MagnetarOwnersFight": ('magnetar_ledger_lost_total{reason="fenced"}', RISES),
    "MagnetarInternalErrors": ('magnetar_broker_refusals_total{reason="internal"}', RISES),
    "MagnetarConsumerLag": ('magnetar_subscription_oldest_seconds{topic="t",subscription="s"}', "4000x220"),
    "MagnetarSubscriptionPaused": (PAUSED_AGE, "4000x220"),
    "MagnetarDeadLetters": (
        'magnetar_subscription_backlog_messages{topic="t.s.dead",subscription="redrive"}',
        "3x220",
    ),
    "MagnetarProducersWait": ("magnetar_broker_quota_refusals_total", RISES),
    "MagnetarScheduleLate": ("magnetar_broker_schedule_late_seconds", "60x220"),
    "MagnetarTaskFails": ("magnetar_broker_failing_tasks", IS_1),
    "MagnetarTrimmingFails": ("magnetar_broker_trim_failures_total", RISES),
    "MagnetarUnderReplicated": ("magnetar_repair_under_replicated_ledgers", IS_1),
    "MagnetarSingleCopy": ('magnetar_repair_ledgers_below_policy{copies="one"}', IS_1),
    "MagnetarBelowPolicy": ('magnetar_repair_ledgers_below_policy{copies="several"}', IS_1),
    "MagnetarRacksLacking": ("magnetar_repair_ledgers_lacking_racks", IS_1),
    "MagnetarCopiesUnassigned": ("magnetar_repair_unassigned_tasks", IS_1),
    "MagnetarNobodyAudits": ("magnetar_repair_last_audit_timestamp_seconds", IS_0),
    "MagnetarCompactionOverdue": ("magnetar_broker_compaction_overdue_seconds", "90000x220"),
    "MagnetarUploadsLag": ("magnetar_tier_upload_lag_seconds", "4000x220"),
    "MagnetarArchiveDamaged": ("magnetar_tier_damaged_objects", IS_1),
    "MagnetarTierConflict": ("magnetar_tier_conflict", IS_1),
    "MagnetarExpiryPaused": ("magnetar_broker_expiry_paused", IS_1),
    "MagnetarBalancingBlocked": ('magnetar_repair_balancing_state{state="blocked"}', IS_1),
    "MagnetarBookiesUneven": ('magnetar_repair_balancing_state{state="held"}', IS_1),
    "MagnetarRebalancingStalls": ("magnetar_broker_rebalance_problems", IS_1),
    "MagnetarScrubFindings": ("magnetar_repair_scrub_findings_total", RISES),
    "MagnetarHandOffsFail": ('magnetar_broker_hand_offs_total{outcome="stayed"}', RISES),
    "MagnetarMetadataFills": ("magnetar_broker_metadata_full_in_seconds", "2e6x220"),
    "MagnetarMetadataSlow": ('magnetar_metadata_request_seconds_bucket{le="0.5"}', IS_0),
    "MagnetarGeoLinkDown": ('magnetar_geo_link_up{namespace="a/b"}', IS_0),
    "MagnetarGeoLag": ('magnetar_geo_lag_seconds{namespace="a/b"}', "400x220"),
    "MagnetarGeoAcksLag": ('magnetar_geo_ack_lag_messages{namespace="a/b"}', "2e5x220"),
    "MagnetarGeoMessagesDropped": ('magnetar_geo_dropped_messages_total{namespace="a/b"}', RISES),
}
"""The series that differs from that of a cluster that is well, with its values."""


def example(alerts: Collection[str]) -> dict[str, Any]:
    """For promtool: these things are wrong, and exactly these alerts fire."""
    series = WELL | dict(WRONG[alert] for alert in alerts)
    return {
        "interval": "2m",
        "input_series": [{"series": one, "values": values} for one, values in series.items()],
        "promql_expr_test": [
            {
                "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                "eval_time": LOOKED_AT,
                "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts],
            }
        ],
    }


def test_each_alert_fires_for_its_reason(tmp_path: Path) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is needed: apt-get install prometheus")  # a failure in CI, see tests/conftest.py
    assert list(WRONG) == ALERTS
    # The others of its group count only while a bookie audits.
    alone = "MagnetarNobodyAudits"
    examples = [example(alerts) for alerts in ([], [alert for alert in ALERTS if alert != alone], [alone])]
    examples.append(example(["MagnetarSubscriptionPaused"]))  # It does not also count as a lack of consumers.
    file = tmp_path / "tests.yaml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": examples}))
    result = subprocess.run([promtool, "test", "rules", str(file)], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_the_manual_describes_each_alert() -> None:
    described = re.findall(r"^\| `(Magnetar\w+)` \|", (ROOT / "docs/operations/alerts.md").read_text(), re.MULTILINE)
    assert described == ALERTS
