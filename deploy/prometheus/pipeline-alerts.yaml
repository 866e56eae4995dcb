# Alert rules for pipelines that run with --http-port. docs/reference/pipelines.md describes them.
groups:
  - name: magnetar-pipelines
    rules:
      - alert: MagnetarPipelineStopped
        # A process that is down exports nothing, so the rule uses the last day to find the pipeline of each target.
        expr: >-
          count by (pipeline) (last_over_time(magnetar_pipeline_active[1d]) and on (job, instance) up)
          unless on (pipeline) magnetar_pipeline_active == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "pipeline {{ $labels.pipeline }} has no active instance"
          description: Its log says whether it failed, or waits for the cluster or a table. Its inputs keep their rows.
      - alert: MagnetarPipelineInstanceDown
        expr: up{job="magnetar-pipelines"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "pipeline instance {{ $labels.instance }} is not responding"
          description: The pipeline may have no standby. The last line of the instance's log says why it exited.
      - alert: MagnetarPipelineStalled
        expr: max by (pipeline) (magnetar_pipeline_busy_seconds) > 600
        labels: {severity: critical}
        annotations:
          summary: "pipeline {{ $labels.pipeline }} has not looked for new rows for {{ $value | humanizeDuration }}"
          description: A step hangs, or a table or the cluster is unavailable. A standby does not take over by itself.
      - alert: MagnetarPipelineLag
        expr: >-
          max by (pipeline) (magnetar_pipeline_lag_messages) > 10000
          and on (pipeline) deriv(magnetar_pipeline_lag_messages[15m]) >= 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "pipeline {{ $labels.pipeline }} is {{ $value | humanize }} messages behind and is not catching up"
          description: Give it more CPU, or divide its steps among several pipelines. More replicas do not help.
      - alert: MagnetarPipelineTableUnavailable
        expr: max by (pipeline) (magnetar_pipeline_unavailable_targets) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "pipeline {{ $labels.pipeline }} cannot write to a table"
          description: "`magnetar pipelines list` names the table, and the pipeline's log has the cause."
      - alert: MagnetarPipelineDeadLetters
        # A process may reject rows before its first scrape, which `increase` does not see.
        expr: >-
          sum by (pipeline) (
            increase(magnetar_pipeline_dead_letters_total[1h]) > 0
            or (magnetar_pipeline_dead_letters_total > 0
                and on (job, instance) time() - process_start_time_seconds < 3600)
          )
        labels: {severity: warning}
        annotations:
          summary: "pipeline {{ $labels.pipeline }} has rejected rows in the last hour"
          description: The console's page for the pipeline shows the newest dead letters with their reasons.
      - alert: MagnetarPipelineMissingRows
        expr: >-
          sum by (pipeline) (
            increase(magnetar_pipeline_missing_rows_total[1h]) > 0
            or (magnetar_pipeline_missing_rows_total > 0
                and on (job, instance) time() - process_start_time_seconds < 3600)
          )
        labels: {severity: critical}
        annotations:
          summary: "rows were deleted before pipeline {{ $labels.pipeline }} could read them"
          description: Its results lack these rows. Check the time to live and the backlog quota of its input topics.
      - alert: MagnetarPipelineMirrorEnded
        expr: max by (pipeline, topic) (magnetar_pipeline_mirror_ended) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "pipeline {{ $labels.pipeline }} reads {{ $labels.topic }}, which is no longer mirrored"
          description: The pipeline's log has the reason. Read the table's new topic, or mirror the table again.
      - alert: MagnetarPipelineHeartbeatMissing
        expr: min by (pipeline, topic) (magnetar_pipeline_heartbeat_age_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the last heartbeat of Debezium in {{ $labels.topic }} is {{ $value | humanizeDuration }} old"
          description: Unless the pipeline lags, the connector has failed. Check its status and log in Kafka Connect.
