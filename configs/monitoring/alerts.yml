# Prometheus alert rules for shardkv. The thresholds are starting points; docs/metrics.md explains the metrics.
# The rules on shardkv_finding report what `cluster status` does; docs/monitoring.md lists the codes.

groups:
  - name: shardkv
    rules:
      - alert: ShardkvWebDown
        expr: up{job=~"shardkv.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The web process at {{ $labels.instance }} does not answer."
          description: "Other alerts cannot fire without it. See `shardkv cluster logs web`."

      - alert: ShardkvOutage
        expr: >-
          max by (job, code, subject, step) (shardkv_finding{severity="outage"})
          and on (job) min by (job) (shardkv_verdict{state="outage"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster has an outage: {{ $labels.code }} {{ $labels.subject }}"
          description: "{{ with $labels.step }}First step: {{ . }}. {{ end }}`shardkv cluster status` has the details."

      - alert: ShardkvWritesRefused
        expr: max by (job, code, subject, step) (shardkv_finding{severity="refusing writes"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster refuses writes: {{ $labels.code }} {{ $labels.subject }}"
          description: "{{ with $labels.step }}First step: {{ . }}. {{ end }}`shardkv cluster status` has the details."

      - alert: ShardkvDegraded
        expr: >-
          max by (job, code, subject, step) (shardkv_finding{severity="degraded"})
          and on (job) min by (job) (shardkv_verdict{state="degraded"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster is degraded: {{ $labels.code }} {{ $labels.subject }}"
          description: "{{ with $labels.step }}First step: {{ . }}. {{ end }}`shardkv cluster status` has the details."

      # The codes that this rule leaves out have their own rules below.
      - alert: ShardkvWarning
        expr: >-
          max by (job, code, subject, step) (shardkv_finding{severity="warning",
          code!~"node_slow|overloaded|short_of_memory|disk_nearly_full|locks_in_doubt|job_waiting|certificate_expiring",
          code!~"backup_damaged|follow_st.*|standby_behind|standby_paused|two_writable_sites|source_not_told"})
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The cluster needs attention: {{ $labels.code }} {{ $labels.subject }}"
          description: "{{ with $labels.step }}First step: {{ . }}. {{ end }}`shardkv cluster status` has the details."

      - alert: ShardkvProcessDown
        expr: shardkv_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.process }} does not answer."
          description: "See `shardkv cluster status`, and the log of the process."

      - alert: ShardkvProcessFlapping
        expr: changes(shardkv_up[10m]) > 5 or changes(shardkv_process_start_time_seconds[10m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.process }} keeps restarting or missing scrapes."
          description: "See its log, and the load and memory of its machine."

      - alert: ShardkvMetadataDown
        expr: max by (job) (shardkv_metadata_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The metadata cannot be reached."
          description: "No node can start and no shard can move or fail over. Check the metadata processes and etcd."

      - alert: ShardkvShardsUnavailable
        expr: min by (job) (shardkv_shards{state="unavailable"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards cannot be read or written."
          description: "`shardkv cluster status` names the nodes to start."

      - alert: ShardkvShardsUnderReplicated
        expr: min by (job) (shardkv_shards{state="under_replicated"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards have a replica that is out of sync."
          description: "Start or replace the node that `shardkv cluster status` names."

      - alert: ShardkvMachineLossNotSurvived
        expr: max by (job) (shardkv_machine_loss_survived{keyspaces="replicated"}) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one machine can cause an outage."
          description: "Stop no machine now. `shardkv cluster status` has advice for each one."

      - alert: ShardkvReplicaLag
        expr: shardkv_replica_lag_seconds > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A follower is {{ $value | humanizeDuration }} behind {{ $labels.process }}."
          description: "Check the disks of the other nodes, and the network between them."

      - alert: ShardkvFailover
        expr: increase(shardkv_failovers_total[10m]) > 0
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.process }} took over shards from a failed primary."
          description: "Find out from the logs why the primary failed."

      - alert: ShardkvNodeSlow
        expr: avg_over_time(shardkv_node_slow[2m]) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.process }} is slow."
          description: "`shardkv cluster slow` shows where the time goes."

      - alert: ShardkvOverloaded
        expr: avg_over_time(shardkv_overloaded[2m]) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.process }} refuses calls that it cannot finish in time."
          description: "Send less, or add capacity. `shardkv cluster status` says what the process lacks."

      - alert: ShardkvShortOfMemory
        expr: avg_over_time(shardkv_short_of_memory[5m]) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.process }} is short of memory."
          description: "Raise its limit of memory. `shardkv cluster status` says what it needs."

      - alert: ShardkvHighLatency
        expr: |
          histogram_quantile(0.99, sum by (job, process, le) (
            rate(shardkv_request_duration_seconds_bucket{operation!~"scan|count|delete_range"}[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 latency of {{ $labels.process }} is {{ $value | humanizeDuration }}."
          description: "`shardkv cluster slow` shows where the time goes."

      - alert: ShardkvErrors
        expr: |
          sum by (job, process) (rate(shardkv_errors_total{
            code=~"deadline_exceeded|outcome_unknown|overloaded|shard_unavailable|disk_full|corruption"}[5m]))
          / sum by (job, process) (rate(shardkv_request_duration_seconds_count[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.process }} fail."
          description: "The label `code` of shardkv_errors_total says why."

      - alert: ShardkvSlowSyncs
        expr: histogram_quantile(0.99, rate(shardkv_sync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs on {{ $labels.process }} take {{ $value | humanizeDuration }} (p99)."
          description: "Its disk is overloaded or failing."

      - alert: ShardkvWriteStalls
        expr: rate(shardkv_write_stall_seconds_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes on {{ $labels.process }} are stalled {{ $value | humanizePercentage }} of the time."
          description: "Flushes and compactions do not keep up. Add a node, or use a faster disk."

      - alert: ShardkvDiskNearlyFull
        expr: max by (job, code, subject, step) (shardkv_finding{code="disk_nearly_full"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.subject }} is nearly full."
          description: "{{ with $labels.step }}First step: {{ . }}. {{ end }}`shardkv cluster status` has the details."

      - alert: ShardkvDiskProblem
        expr: shardkv_node_disk_problem > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.process }} is full or slow."
          description: "Replicated shards continue without it where they can. See `shardkv cluster status`."

      - alert: ShardkvStoreDamaged
        expr: shardkv_corrupt_tables > 0 or shardkv_store_failed > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.process }} has damaged tables, or cannot write to its disk."
          description: "See its log, and docs/store-tools.md."

      - alert: ShardkvLockOld
        expr: shardkv_transaction_oldest_lock_seconds > 30
        labels: {severity: warning}
        annotations:
          summary: "A transaction has locked keys on {{ $labels.process }} for {{ $value | humanizeDuration }}."
          description: "It waits for an unavailable shard, and so do those keys. See `shardkv cluster status`."

      - alert: ShardkvJobWaiting
        expr: max by (job, code, subject, step) (shardkv_finding{code="job_waiting"})
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.subject }} has been waiting for half an hour."
          description: "{{ with $labels.step }}First step: {{ . }}. {{ end }}`shardkv cluster status` has the details."

      - alert: ShardkvQueueBacklog
        expr: max by (job, keyspace, queue) (shardkv_queue_oldest_wait_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A job in {{ or $labels.queue `a queue` }} of keyspace {{ $labels.keyspace }} has waited for {{ $value | humanizeDuration }}."
          description: "Its workers are down, or too few. `shardkv queue list --keyspace {{ $labels.keyspace }}` shows each queue."

      - alert: ShardkvJobsFailing
        # Occasional failures make the number fall again. It keeps up only while no retry succeeds.
        expr: >-
          max by (job, keyspace, queue) (max_over_time(shardkv_queue_retrying_jobs[2m])) > 0
          unless max by (job, keyspace, queue) (max_over_time(shardkv_queue_retrying_jobs[2m]))
          < max by (job, keyspace, queue) (shardkv_queue_retrying_jobs offset 10m)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Jobs in {{ or $labels.queue `a queue` }} of keyspace {{ $labels.keyspace }} keep failing."
          description: "`shardkv queue jobs NAME --state delayed --keyspace {{ $labels.keyspace }}` shows their last errors."

      - alert: ShardkvDeadLetters
        expr: max by (job, keyspace, queue) (shardkv_queue_jobs{state="dead"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "There are dead letters in {{ or $labels.queue `a queue` }} of keyspace {{ $labels.keyspace }}."
          description: "`shardkv queue show NAME --keyspace {{ $labels.keyspace }}` prints their errors. Then retry or purge them; see docs/queues.md."

      - alert: ShardkvQueuesNotCounted
        expr: max by (job) (shardkv_queue_survey_failed) > 0 or max by (job) (shardkv_queue_survey_capped) > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "Some queues may not be counted, so their alerts cannot fire."
          description: "The card Queues on the status page says why. docs/metrics.md has the limits."

      - alert: ShardkvBackupOld
        expr: min by (job) (shardkv_last_backup_age_seconds) > 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The last backup is {{ $value | humanizeDuration }} old."
          description: "Check the command that takes the daily backup."

      - alert: ShardkvBackupDamaged
        expr: max by (job) (shardkv_last_backup_damaged) == 1
        labels: {severity: warning}
        annotations:
          summary: "The last backup has failed its verification."
          description: "Check the location, and run `shardkv backup verify LOCATION --repair`."

      - alert: ShardkvFollowBehind
        expr: min by (job) (shardkv_backup_follow_lag_seconds) > 600
        labels: {severity: warning}
        annotations:
          summary: "The changes of the last {{ $value | humanizeDuration }} are not stored."
          description: "Check that `backup follow` runs, and read its log. If it has ended permanently, run `shardkv backup unfollow`."

      - alert: ShardkvStandbyBehind
        expr: min by (job) (shardkv_standby_lag_seconds) > 60
        labels: {severity: warning}
        annotations:
          summary: "The standby lacks the changes of the last {{ $value | humanizeDuration }}."
          description: "Check that `standby run` runs here, and `backup follow` at its source, and read their logs."

      - alert: ShardkvStandbyAgeUnknown
        expr: min by (job) (shardkv_standby_lag_unknown) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The standby cannot tell how old its data is."
          description: "Check that `standby run` runs here, and `backup follow` at its source, and check the clocks."

      - alert: ShardkvStandbyExpiredEarly
        expr: max by (job) (shardkv_standby_expired_early) > 0
        labels: {severity: warning}
        annotations:
          summary: "The clock of the standby was ahead, so it lacks keys that its source still has."
          description: "See `shardkv cluster status`."

      - alert: ShardkvStandbyPaused
        expr: max by (job) (shardkv_standby_paused) == 1
        labels: {severity: critical}
        annotations:
          summary: "The source was emptied or put back, so the standby has paused. It may have the only copy of some data."
          description: "Promote the standby, or let it copy the source again. See `shardkv cluster status`."

      - alert: ShardkvTwoWritableSites
        expr: max by (job) (shardkv_other_writable_sites) > 0
        labels: {severity: critical}
        annotations:
          summary: "Another site takes writes too, and nothing merges them."
          description: "Run `shardkv standby stop-writes` on one of them. See `shardkv cluster status`."

      - alert: ShardkvSourceNotTold
        expr: max by (job) (shardkv_untold_sources) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "This cluster was promoted, but its source may still take writes."
          description: "Repeat `shardkv standby promote` once the location works. See `shardkv cluster status`."

      - alert: ShardkvStandbyNotReady
        expr: max by (job) (shardkv_role{role=~"standby|rehearsal"}) unless on (job) shardkv_standby_lag_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The standby has no complete copy, or is still in a rehearsal."
          description: "It cannot take over now. See `shardkv cluster status`."

      - alert: ShardkvCertificateExpiring
        expr: min by (job, process) (shardkv_certificate_expiry_timestamp_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The TLS certificate of {{ $labels.process }}, or a CA in its chain, expires within 30 days."
          description: "After `host up`, run `shardkv host renew-certificates --join cluster.join` on each machine. After `cluster up --secure`, run `shardkv cluster renew-certificate`. Otherwise replace the files; see docs/security.md."
