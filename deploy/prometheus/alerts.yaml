# Alert rules for Prometheus. Each summary names the problem and each description the remedy.
# See docs/operations/alerts.md for details.
# The jobs are those of prometheus.yaml; `up` is a metric of Prometheus itself.
groups:
  - name: magnetar-processes
    rules:
      - alert: MagnetarMetadataDown
        expr: up{job="magnetar-metadata"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of the metadata store is not responding"
          description: Open topics are still served, but none can be opened, moved or taken over. Restart the server.
      - alert: MagnetarBookieDown
        expr: up{job="magnetar-bookies"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "bookie {{ $labels.instance }} is not responding"
          description: Restart it, or see "Recover from a lost bookie". A second failure makes some data unreadable.
      - alert: MagnetarBrokerDown
        expr: up{job="magnetar-brokers"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "broker {{ $labels.instance }} is not responding"
          description: Other brokers have taken over its shards. Start it again.
      - alert: MagnetarRestarts
        expr: changes(process_start_time_seconds{job=~"magnetar-.*"}[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was started {{ $value }} times in half an hour"
          description: The last log line before each restart says why it exited.
      - alert: MagnetarFilesRunOut
        expr: process_open_fds{job=~"magnetar-.*"} / process_max_fds{job=~"magnetar-.*"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its file descriptors in use"
          description: Raise LimitNOFILE, or find the client that opens so many connections.
      - alert: MagnetarCertificateExpires
        expr: magnetar_certificate_expires_seconds < 3 * 86400
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Issue a new certificate and replace the files in tls_dir.
      - alert: MagnetarCertificateUnusable
        expr: magnetar_certificate_unusable > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects its renewed certificate and still uses the old one"
          description: Its log gives the reason.
      - alert: MagnetarJwtKeysUnreadable
        expr: magnetar_jwt_keys_current == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "broker {{ $labels.instance }} cannot read the keys of the identity provider"
          description: Tokens that are signed with a new key will be rejected. Its log gives the reason.

  - name: magnetar-storage
    rules:
      - alert: MagnetarBookieReadOnly
        expr: magnetar_bookie_read_only == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "bookie {{ $labels.bookie }} is read-only: its disk is nearly full"
          description: Add a bookie and rebalance, or delete topics. It accepts writes again when space is free.
      - alert: MagnetarBookieDiskFills
        expr: >-
          predict_linear(magnetar_bookie_disk_free_bytes[6h], 24 * 3600) < 0
          unless predict_linear(magnetar_bookie_disk_free_bytes[6h], 24 * 3600)
            + predict_linear(magnetar_bookie_kept_bytes[6h], 24 * 3600) >= 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the disk of bookie {{ $labels.bookie }} will be full within a day at this rate"
          description: Add a bookie and rebalance, or find the subscription that is not consumed.
      - alert: MagnetarBookieInLimbo
        expr: magnetar_bookie_limbo == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "bookie {{ $labels.bookie }} may be missing entries that it acknowledged"
          description: Expected after a disk was replaced. Otherwise the end of its log was lost; check the disk.
      - alert: MagnetarBookieDamage
        expr: increase(magnetar_bookie_damaged_entries_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "bookie {{ $labels.bookie }} found damaged entries on its disk"
          description: Other copies are read instead. Check the disk, and retire the bookie if this continues.
      - alert: MagnetarBookieSlowSync
        expr: >-
          histogram_quantile(0.99, sum by (bookie, le) (rate(magnetar_bookie_commit_seconds_bucket[5m]))) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the p99 commit latency of bookie {{ $labels.bookie }} is {{ $value | humanizeDuration }}"
          description: Its disk is too slow, or shared with something else.
      - alert: MagnetarBookieGarbage
        expr: magnetar_bookie_garbage_bytes / magnetar_bookie_stored_bytes > 0.5 and magnetar_bookie_stored_bytes > 1e9
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the data on bookie {{ $labels.bookie }} is deleted entries"
          description: Garbage should stay below a fifth of the live data. Check the free disk space and the log.
      - alert: MagnetarCollectionAborted
        expr: increase(magnetar_bookie_aborted_collections_total[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "bookie {{ $labels.bookie }} cannot list the ledgers that it may delete"
          description: No data is at risk, but no space is freed. Its log names the record that it cannot read.

  - name: magnetar-serving
    rules:
      - alert: MagnetarReadsFail
        expr: increase(magnetar_ledger_failed_reads_total[10m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot read entries: no bookie with a copy responds"
          description: Start the bookies that `magnetar cluster health` names.
      - alert: MagnetarShardsDoNotOpen
        expr: increase(magnetar_broker_shard_load_failures_total[10m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "broker {{ $labels.instance }} cannot open shards"
          description: The metadata store or a quorum of bookies is not responding. See `magnetar cluster health`.
      - alert: MagnetarOwnersFight
        expr: increase(magnetar_ledger_lost_total{reason="fenced"}[10m]) > 3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "broker {{ $labels.instance }} repeatedly loses shards to other brokers"
          description: It stalls for longer than its lease, or cannot reach the metadata store. Check its CPU and log.
      - alert: MagnetarInternalErrors
        expr: >-
          increase(magnetar_broker_refusals_total{reason="internal"}[10m]) > 0
          or increase(magnetar_broker_stalled_seconds_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "broker {{ $labels.instance }} has an internal error"
          description: This is a bug. Please report it with the traceback in its log.
      - alert: MagnetarConsumerLag
        expr: >-
          max by (topic, subscription) (magnetar_subscription_oldest_seconds{subscription!="redrive"}) > 3600
          unless on (topic, subscription) max_over_time(magnetar_subscription_paused[10m])
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            subscription {{ $labels.subscription }} of topic {{ $labels.topic }} is {{ $value | humanizeDuration }}
            behind
          description: >-
            `magnetar subscriptions describe` shows why. Start more consumers, or raise the subscription's limits if
            it has any. If it is unused, delete it, because its messages stay on disk until you do.
      # The range lets this alert also fire for a subscription whose workers pause it again and again.
      - alert: MagnetarSubscriptionPaused
        expr: >-
          max by (topic, subscription) (magnetar_subscription_oldest_seconds) > 3600
          and on (topic, subscription) max_over_time(magnetar_subscription_paused[10m])
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            subscription {{ $labels.subscription }} of topic {{ $labels.topic }} is paused and
            {{ $value | humanizeDuration }} behind
          description: >-
            `magnetar subscriptions describe` shows who paused it. Its messages wait until the pause ends or
            `magnetar subscriptions resume` is run.
      - alert: MagnetarDeadLetters
        expr: sum by (topic) (magnetar_subscription_backlog_messages{subscription="redrive"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "topic {{ $labels.topic }} has {{ $value }} dead letters"
          description: >-
            `magnetar read` with `--output json` shows why they failed. When the cause is corrected,
            `magnetar topics redrive` publishes them again.
      - alert: MagnetarProducersWait
        expr: increase(magnetar_broker_quota_refusals_total[10m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "broker {{ $labels.instance }} blocks producers: a subscription reached its topic's backlog quota"
          description: "`magnetar cluster health` names the subscription. Start consumers, or raise the quota."
      - alert: MagnetarScheduleLate
        expr: max by (instance) (magnetar_broker_schedule_late_seconds) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "scheduled messages at broker {{ $labels.instance }} are {{ $value | humanizeDuration }} late"
          description: The target topic is not accepting them, so the broker keeps retrying. Its log says why.
      - alert: MagnetarTaskFails
        expr: magnetar_broker_failing_tasks > 0 or magnetar_repair_failing_tasks > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a background task of {{ $labels.instance }} keeps failing"
          description: Run `magnetar cluster health`, which names the task and its error.
      - alert: MagnetarTrimmingFails
        expr: increase(magnetar_broker_trim_failures_total[1h]) > 10
        labels: {severity: warning}
        annotations:
          summary: "broker {{ $labels.instance }} cannot trim messages that all subscriptions have acknowledged"
          description: No space is freed until it can. See its log.

  - name: magnetar-repair
    # A former auditor still exports its old gauges, so these rules use only bookies that have audited recently.
    rules:
      - alert: MagnetarUnderReplicated
        expr: >-
          magnetar_repair_under_replicated_ledgers > 0
          and time() - magnetar_repair_last_audit_timestamp_seconds < 300
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} closed ledgers have had too few copies for an hour"
          description: See "Recover from a lost bookie". `magnetar cluster repair` shows progress and if repair is off.
      - alert: MagnetarSingleCopy
        expr: >-
          magnetar_repair_ledgers_below_policy{copies="one"} > 0
          and ignoring (copies) time() - magnetar_repair_last_audit_timestamp_seconds < 300
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} closed ledgers have a single copy, although their policy demands more"
          description: One lost disk would destroy them. `magnetar cluster health` shows how they get their copies.
      - alert: MagnetarBelowPolicy
        expr: >-
          magnetar_repair_ledgers_below_policy{copies="several"} > 0
          and ignoring (copies) time() - magnetar_repair_last_audit_timestamp_seconds < 300
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} closed ledgers have had fewer copies than their policy demands for hours"
          description: "`magnetar cluster health` shows how they get their copies."
      - alert: MagnetarRacksLacking
        expr: >-
          magnetar_repair_ledgers_lacking_racks > 0
          and time() - magnetar_repair_last_audit_timestamp_seconds < 300
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} closed ledgers have been in fewer racks than possible for hours"
          description: "`magnetar rebalance plan` shows the moves that restore the spread, and why others cannot move."
      - alert: MagnetarCopiesUnassigned
        expr: >-
          magnetar_repair_unassigned_tasks > 0
          and time() - magnetar_repair_last_audit_timestamp_seconds < 300
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} copies cannot be made: no bookie can store them"
          description: Add a bookie, or start a stopped one. The others are full, drained, or have a copy already.
      - alert: MagnetarNobodyAudits
        expr: time() - max(magnetar_repair_last_audit_timestamp_seconds) > 900
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "no bookie has checked for missing copies for 15 minutes"
          description: The bookies cannot reach the metadata store, or it has an unreadable record. See their logs.
      - alert: MagnetarCompactionOverdue
        expr: magnetar_broker_compaction_overdue_seconds > 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the compaction of a topic is more than a day overdue, so the topic keeps growing"
          description: Run `magnetar cluster health`, which names the topic and the cause.
      - alert: MagnetarUploadsLag
        expr: magnetar_tier_upload_lag_seconds > 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "uploads to the object store are more than an hour behind, so the bookies keep more"
          description: Fix the cause that `magnetar tier status` shows before the bookies fill up.
      - alert: MagnetarArchiveDamaged
        expr: magnetar_tier_damaged_objects > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "an object in the archive is missing or damaged"
          description: Run `magnetar tier status`, which names the object and the remedy.
      - alert: MagnetarTierConflict
        expr: magnetar_tier_conflict == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "tiering has stopped, because a copy of the cluster has used the same object store"
          description: Stop the copy, then run `magnetar tier resume --take-over`.
      - alert: MagnetarExpiryPaused
        expr: magnetar_broker_expiry_paused == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not trust its clock, so it deletes and expires nothing by age"
          description: Synchronise the clocks. `magnetar cluster health` shows which ones differ.
      - alert: MagnetarBalancingBlocked
        expr: magnetar_repair_balancing_state{state="blocked"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "automatic balancing is needed, but cannot move segments"
          description: "`magnetar rebalance auto` shows why. If a disk is filling up, add a bookie or free space."
      - alert: MagnetarBookiesUneven
        expr: >-
          magnetar_repair_balancing_skew > 0.25
          and on (job, instance) magnetar_repair_balancing_state{state=~"waiting|held"} == 1
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "the bookies are uneven, and automatic balancing has not run for three hours"
          description: "`magnetar rebalance auto` shows what it is waiting for."
      - alert: MagnetarRebalancingStalls
        expr: >-
          (magnetar_repair_rebalance_problems > 0
          and time() - magnetar_repair_last_audit_timestamp_seconds < 300)
          or magnetar_broker_rebalance_problems > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "a rebalancing has been stalled for half an hour"
          description: "`magnetar rebalance status` shows why; `cancel` ends it, and `rollback` then reverses it."
      - alert: MagnetarScrubFindings
        expr: increase(magnetar_repair_scrub_findings_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "bookie {{ $labels.bookie }} has missing or damaged entries"
          description: The bookie copies them again from other bookies. Check its disk if this continues.
      - alert: MagnetarHandOffsFail
        expr: increase(magnetar_broker_hand_offs_total{outcome="stayed"}[10m]) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "broker {{ $labels.instance }} cannot hand off its shards"
          description: It still serves them, but a drain or a stop takes longer. See its log.

  - name: magnetar-metadata
    rules:
      - alert: MagnetarMetadataFills
        expr: >-
          min(magnetar_broker_metadata_full_in_seconds) < 30 * 24 * 3600
          or max(magnetar_broker_metadata_used_bytes / magnetar_broker_metadata_quota_bytes) >= 0.8
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: the metadata store is 80% full, or will be full within 30 days at this rate
          description: Give it a larger quota or disk, and check that etcd compacts its history.
      - alert: MagnetarMetadataSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(magnetar_metadata_request_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the p99 request latency of the metadata store is {{ $value | humanizeDuration }}"
          description: Its disk is too slow, or shared with something else. Leases will expire if it gets slower.

  - name: magnetar-geo
    rules:
      - alert: MagnetarGeoLinkDown
        expr: min by (namespace) (magnetar_geo_link_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "namespace {{ $labels.namespace }} cannot be sent to the peer cluster"
          description: Run `magnetar geo status` for the namespace, which shows the cause and the remedy.
      - alert: MagnetarGeoLag
        expr: max by (namespace) (magnetar_geo_lag_seconds) > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the peer is {{ $value | humanizeDuration }} behind in namespace {{ $labels.namespace }}"
          description: A failover would delay these messages. Run `magnetar geo status` for the namespace.
      - alert: MagnetarGeoAcksLag
        expr: min_over_time(magnetar_geo_ack_lag_messages[15m]) > 100000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the peer lacks many acknowledgements in namespace {{ $labels.namespace }}"
          description: A failover would repeat these messages. Run `magnetar geo status` for the namespace.
      - alert: MagnetarGeoMessagesDropped
        expr: increase(magnetar_geo_dropped_messages_total[10m]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "messages of namespace {{ $labels.namespace }} were dropped before the peer received them"
          description: Repair the link, or raise the TTL or the quota of the topic that `magnetar cluster health` names.
