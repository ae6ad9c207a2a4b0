# Prometheus alerting rules for esker; list this file under `rule_files`. See docs/monitoring.md.
#
# The scrape job's name must contain "esker" or "etcd". etcd's own alerts also work with esker, and
# the two sets can be used together. A backup needs a job of its own, whose name also ends in "-backup".
#
# A cluster is identified by `namespace` and `job`, because Helm releases in different namespaces
# may have the same job name. Outside Kubernetes, `namespace` is simply absent.
groups:
  - name: esker
    rules:
      - alert: EskerMemberDown
        expr: up{job=~".*(esker|etcd).*",job!~".*-backup"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is unreachable."
          solution: "Restart the member. If that fails, `eskerctl doctor` says what to do."

      - alert: EskerMemberMissing
        # A pod that is deleted or cannot be scheduled has no target, so `up` is absent, not 0.
        expr: >
          max by (namespace, job) (sum by (namespace, job, instance) (etcd_network_known_peers{job=~".*(esker|etcd).*"}))
          - count by (namespace, job) (up) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} has no scrape target for {{ $value }} of its members."
          solution: "Look for a pod that is missing or pending, or compare the targets with `eskerctl member list`."

      - alert: EskerMemberWaiting
        expr: esker_member_waiting{job=~".*(esker|etcd).*"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is waiting for its cluster and serves no clients."
          solution: "Follow the advice in its log."

      - alert: EskerClusterDown
        # Without this, a total outage would page nobody: no member is left to report that it has no leader.
        expr: >
          group by (namespace, job) (last_over_time(up{job=~".*(esker|etcd).*",job!~".*-backup"}[1d]))
          unless on (namespace, job) (up == 1 unless esker_member_waiting == 1)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No member of {{ $labels.job }} is serving clients, or none can be scraped."
          solution: "Start the members. If they are running, `eskerctl doctor` says what to do."

      - alert: EskerNoLeader
        # A waiting member has no leader either, even while the rest of the cluster is healthy.
        expr: etcd_server_has_leader{job=~".*(esker|etcd).*"} == 0 unless esker_member_waiting == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no leader and is rejecting writes."
          solution: "Run `eskerctl doctor` to find members that are down or partitioned."

      - alert: EskerQuotaNearlyUsed
        # Free pages in the file do not count, because new writes reuse them. Neither does history
        # that esker compacts as soon as it needs the room.
        expr: >
          (etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(esker|etcd).*"} - esker_reclaimable_history_bytes
          or etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(esker|etcd).*"})
          / etcd_server_quota_backend_bytes{job=~".*(esker|etcd).*"} > 0.8
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota."
          solution: "See what fills the database with `eskerctl space`. Free it with `eskerctl space recover`."

      - alert: EskerQuotaUsedSoon
        # By default, history grows until esker needs the room, so its growth does not count.
        expr: >
          (predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(esker|etcd).*"}[6h], 86400)
          - predict_linear(esker_reclaimable_history_bytes[6h], 86400)
          or predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(esker|etcd).*"}[6h], 86400))
          > etcd_server_quota_backend_bytes{job=~".*(esker|etcd).*"}
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} will reach its quota within a day."
          solution: "Run `eskerctl space` to see which keys are growing."

      - alert: EskerPrefixQuotaNearlyUsed
        # All members report the same usage, so there is one alert per prefix.
        expr: >
          max by (namespace, job, prefix) (esker_prefix_quota_used_bytes{job=~".*(esker|etcd).*"} / esker_prefix_quota_max_bytes{job=~".*(esker|etcd).*"}) > 0.8
          or max by (namespace, job, prefix) (esker_prefix_quota_used_keys{job=~".*(esker|etcd).*"} / esker_prefix_quota_max_keys{job=~".*(esker|etcd).*"}) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The prefix {{ $labels.prefix }} has used {{ $value | humanizePercentage }} of its quota."
          solution: "See who writes there with `eskerctl space`. Delete keys, or raise the limit with `eskerctl quota set`."

      - alert: EskerPrefixWritesRejected
        expr: >
          max by (namespace, job, prefix) (rate(esker_prefix_quota_rejected_total{job=~".*(esker|etcd).*"}[5m])) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Writes under {{ $labels.prefix }} exceed its quota. Other keys are unaffected."
          solution: "See who writes there with `eskerctl space`. Delete keys, or raise the limit with `eskerctl quota set`."

      - alert: EskerWritesRefused
        # A prefix quota returns the same code, but is no reason to page. It masks a full
        # database for 5 minutes at most, because that rejects writes before they reach the quota.
        expr: >
          sum by (namespace, job) (rate(grpc_server_handled_total{job=~".*(esker|etcd).*",grpc_method=~"Put|Txn",grpc_code="ResourceExhausted"}[5m])) > 0
          unless on (namespace, job) rate(esker_prefix_quota_rejected_total{job=~".*(esker|etcd).*"}[5m]) > 0
          or sum by (namespace, job) (rate(grpc_server_handled_total{job=~".*(esker|etcd).*",grpc_method=~"Put|Txn",grpc_code="DataLoss"}[5m])) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} is rejecting writes because the database is full or corrupt, or the cluster is overloaded."
          solution: "Run `eskerctl doctor`."

      - alert: EskerHistoryNotCompacted
        expr: >
          etcd_debugging_mvcc_current_revision{job=~".*(esker|etcd).*"}
          - clamp_min(etcd_debugging_mvcc_compact_revision{job=~".*(esker|etcd).*"}, 0)
          > 10000000
          unless esker_auto_compaction_by_space == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has accumulated {{ $value | humanize }} revisions since the last compaction."
          solution: "Set --auto-compaction-retention, or lower it."

      - alert: EskerSlowDisk
        expr: >
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(esker|etcd).*"}[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 WAL fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          solution: "Put the WAL on a faster disk (--wal-dir), or move other workloads off this one."

      - alert: EskerLeaderChanges
        # `increase` extrapolates, and would turn the three changes of a rolling restart into 3.2.
        expr: floor(increase(etcd_server_leader_changes_seen_total{job=~".*(esker|etcd).*"}[15m])) > 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value | humanize }} leader changes in 15 minutes."
          solution: "Check for slow disks, CPU starvation or network latency."

      - alert: EskerRepeatedRepairs
        # The count is replicated, so compare it across members: one's series may span only one repair.
        expr: >
          max by (namespace, job, peer) (esker_member_repairs_total{job=~".*(esker|etcd).*"})
          - min by (namespace, job, peer) (min_over_time(esker_member_repairs_total[1d])) > 1
        labels: { severity: warning }
        annotations:
          summary: "The member at {{ $labels.peer }} has lost its data more than once in a day."
          solution: "Check its disk and its memory. Its log has the reasons."

      - alert: EskerCertificateExpiresSoon
        expr: esker_certificate_expiry_timestamp_seconds{job=~".*(esker|etcd).*"} - time() < 14 * 86400 >= 3 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The certificate in --{{ $labels.flag }} on {{ $labels.instance }} expires within 14 days."
          solution: "Renew it and replace the files. Members reload them without a restart."

      - alert: EskerCertificateExpiring
        expr: esker_certificate_expiry_timestamp_seconds{job=~".*(esker|etcd).*"} - time() < 3 * 86400
        labels: { severity: critical }
        annotations:
          summary: "The certificate in --{{ $labels.flag }} on {{ $labels.instance }} expires within 3 days, or has expired."
          solution: "Renew it and replace the files. Members reload them without a restart."

  # A job may have two processes, and one that works is enough.
  - name: esker-backup
    rules:
      - alert: EskerAuditLogFailing
        expr: esker_audit_log_failing == 1 or increase(esker_audit_log_lost_lines_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log, or has had to drop lines."
          solution: "Check whether that disk is full or hangs. The member continues by itself once it works."

      - alert: EskerBackupBehind
        expr: min by (namespace, job) (esker_backup_age_seconds) > 60
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} lacks the writes of the last {{ $value | humanizeDuration }}."
          solution: "The log of `eskerctl backup run` says whether the cluster or the destination fails."

      - alert: EskerClusterWentBackwards
        expr: max by (namespace, job) (esker_backup_epochs) > 1
        labels: { severity: critical }
        annotations:
          summary: "The cluster that {{ $labels.job }} backs up has gone backwards or was replaced, so it may have lost data."
          solution: "The backup keeps what the cluster had before. `eskerctl backup verify` says how to restore or delete it."

      - alert: EskerBackupAbsent
        # The second case is a target that has left service discovery, such as a deleted pod.
        expr: >
          (group by (namespace, job) (up{job=~".*(esker|etcd).*-backup"})
          or group by (namespace, job) (last_over_time(esker_backup_age_seconds[1d])))
          unless on (namespace, job) esker_backup_age_seconds
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} is not running, or cannot be scraped."
          solution: "Start `eskerctl backup run` with --listen-metrics."

      - alert: EskerBackupSnapshotOld
        # Three times the default --snapshot-interval.
        expr: min by (namespace, job) (esker_backup_snapshot_age_seconds) > 3 * 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The newest snapshot of {{ $labels.job }} is {{ $value | humanizeDuration }} old."
          solution: "See the log of `eskerctl backup run`. Check the free space in its TMPDIR and on the members."

  # These come from `eskerctl queue export`.
  - name: esker-queues
    rules:
      - alert: EskerQueueBehind
        expr: max by (namespace, job, queue) (esker_queue_age_seconds) > 15 * 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A job of the queue {{ $labels.queue }} has been ready for {{ $value | humanizeDuration }}."
          solution: "Start workers, or add more. `eskerctl queue jobs QUEUE --state running` shows what they are doing."

      - alert: EskerDeadLetters
        expr: max by (namespace, job, queue) (esker_queue_jobs{state="dead"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "The queue {{ $labels.queue }} has given up {{ $value }} of its jobs."
          solution: "`eskerctl queue jobs QUEUE --state dead --long` shows why. Then use `queue retry` or `queue remove`."

      - alert: EskerQueuesUnreadable
        # The second case is an exporter that has stopped.
        expr: >
          group by (namespace, job) (last_over_time(esker_queues_readable[1d]))
          unless on (namespace, job) esker_queues_readable == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} does not report on its queues."
          solution: "Start `eskerctl queue export`, or see its log."
