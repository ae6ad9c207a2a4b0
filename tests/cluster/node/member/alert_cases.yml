# Rule tests for cluster-configs/monitoring/rules.yml, by alert. test_monitoring.py runs them with promtool.
#
# series: one per line, with a sample per minute in promtool's notation.
# at:     when the alert is checked; 15m by default.
# fires:  the summary and the labels of each expected alert. Without this, the alert must be silent.

EskerMemberDown:
  one of two members is down:
    series: |
      up{job="esker",instance="n1"} 0x15
      up{job="esker",instance="n2"} 1x15
    fires:
      n1 is unreachable.: { severity: warning, job: esker, instance: n1 }
  a restart, and targets that are not members:
    series: |
      up{job="esker",instance="n1"} 1x11 0x3
      up{job="esker-backup",instance="b"} 0x15
      up{job="node",instance="n1"} 0x15

EskerMemberMissing:
  a pod is gone, and another namespace has a job of the same name:
    series: |
      etcd_network_known_peers{namespace="a",job="esker-peers",instance="esker-0",Remote="1"} 1x15
      etcd_network_known_peers{namespace="a",job="esker-peers",instance="esker-0",Remote="2"} 1x15
      up{namespace="a",job="esker-peers",instance="esker-0"} 1x15
      up{namespace="a",job="esker-peers",instance="esker-1"} 1x3 stale
      up{namespace="a",job="esker-backup",instance="esker-backup-0"} 1x15
      up{namespace="b",job="esker-peers",instance="esker-1"} 1x15
    fires:
      esker-peers has no scrape target for 1 of its members.: { severity: warning, namespace: a, job: esker-peers }
  one member was removed, and one is down but still a target:
    series: |
      etcd_network_known_peers{job="esker",instance="n1",Remote="1"} 1x15
      etcd_network_known_peers{job="esker",instance="n1",Remote="2"} 1x15
      etcd_network_known_peers{job="esker",instance="n1",Remote="3"} 1x3 0x11
      up{job="esker",instance="n1"} 1x15
      up{job="esker",instance="n2"} 0x15
      up{job="esker",instance="n3"} 1x3 stale

EskerMemberWaiting:
  a member keeps waiting:
    series: esker_member_waiting{job="esker",instance="n1"} 1x15
    fires:
      n1 is waiting for its cluster and serves no clients.: { severity: warning, job: esker, instance: n1 }
  a repair has just begun:
    series: esker_member_waiting{job="esker",instance="n1"} 0x12 1x2

EskerClusterDown:
  all pods are gone, while the backup and another namespace are up:
    series: |
      up{namespace="a",job="esker-peers",instance="esker-0"} 1x3 stale
      up{namespace="a",job="esker-backup",instance="esker-backup-0"} 1x15
      up{namespace="b",job="esker-peers",instance="esker-0"} 1x15
    fires:
      No member of esker-peers is serving clients, or none can be scraped.: { severity: critical, namespace: a, job: esker-peers }
  one member is down and the other is waiting:
    series: |
      up{job="esker",instance="n1"} 0x15
      up{job="esker",instance="n2"} 1x15
      esker_member_waiting{job="esker",instance="n2"} 1x15
    fires:
      No member of esker is serving clients, or none can be scraped.: { severity: critical, job: esker }
  the cluster was scaled to one member, and the backup is down:
    series: |
      up{job="esker",instance="n1"} 1x15
      esker_member_waiting{job="esker",instance="n1"} 0x15
      up{job="esker",instance="n2"} 1x3 stale
      up{job="esker-backup",instance="b"} 0x15

EskerNoLeader:
  a member has no leader:
    series: |
      etcd_server_has_leader{job="esker",instance="n1"} 1x12 0x2
      esker_member_waiting{job="esker",instance="n1"} 0x15
    fires:
      n1 has no leader and is rejecting writes.: { severity: critical, job: esker, instance: n1 }
  an election, and a waiting member:
    series: |
      etcd_server_has_leader{job="esker",instance="n1"} 1x14 0
      etcd_server_has_leader{job="esker",instance="n2"} 0x15
      esker_member_waiting{job="esker",instance="n2"} 1x15

EskerQuotaNearlyUsed:
  with and without compaction by space:
    series: |
      etcd_mvcc_db_total_size_in_use_in_bytes{job="esker",instance="n1"} 90x15
      esker_reclaimable_history_bytes{job="esker",instance="n1"} 5x15
      etcd_server_quota_backend_bytes{job="esker",instance="n1"} 100x15
      etcd_mvcc_db_total_size_in_use_in_bytes{job="esker",instance="n2"} 90x15
      etcd_server_quota_backend_bytes{job="esker",instance="n2"} 100x15
    fires:
      n1 has used 85% of its quota.: { severity: critical, job: esker, instance: n1 }
      n2 has used 90% of its quota.: { severity: critical, job: esker, instance: n2 }
  the history can be reclaimed:
    series: |
      etcd_mvcc_db_total_size_in_use_in_bytes{job="esker",instance="n1"} 90x15
      esker_reclaimable_history_bytes{job="esker",instance="n1"} 20x15
      etcd_server_quota_backend_bytes{job="esker",instance="n1"} 100x15

EskerQuotaUsedSoon:
  live data grows, with and without compaction by space:
    at: 70m
    series: |
      etcd_mvcc_db_total_size_in_use_in_bytes{job="esker",instance="n1"} 100+2x70
      esker_reclaimable_history_bytes{job="esker",instance="n1"} 0+1x70
      etcd_server_quota_backend_bytes{job="esker",instance="n1"} 1000x70
      etcd_mvcc_db_total_size_in_use_in_bytes{job="esker",instance="n2"} 100+1x70
      etcd_server_quota_backend_bytes{job="esker",instance="n2"} 1000x70
    fires:
      n1 will reach its quota within a day.: { severity: warning, job: esker, instance: n1 }
      n2 will reach its quota within a day.: { severity: warning, job: esker, instance: n2 }
  only reclaimable history grows:
    at: 70m
    series: |
      etcd_mvcc_db_total_size_in_use_in_bytes{job="esker",instance="n1"} 100+2x70
      esker_reclaimable_history_bytes{job="esker",instance="n1"} 0+2x70
      etcd_server_quota_backend_bytes{job="esker",instance="n1"} 1000x70

EskerPrefixQuotaNearlyUsed:
  once per prefix, for bytes or keys:
    series: |
      esker_prefix_quota_used_bytes{job="esker",instance="n1",prefix="/events/"} 99x15
      esker_prefix_quota_max_bytes{job="esker",instance="n1",prefix="/events/"} 100x15
      esker_prefix_quota_used_bytes{job="esker",instance="n2",prefix="/events/"} 99x15
      esker_prefix_quota_max_bytes{job="esker",instance="n2",prefix="/events/"} 100x15
      esker_prefix_quota_used_keys{job="esker",instance="n1",prefix="/jobs/"} 9x15
      esker_prefix_quota_max_keys{job="esker",instance="n1",prefix="/jobs/"} 10x15
    fires:
      The prefix /events/ has used 99% of its quota.: { severity: warning, job: esker, prefix: /events/ }
      The prefix /jobs/ has used 90% of its quota.: { severity: warning, job: esker, prefix: /jobs/ }
  there is room, and no limit on keys:
    series: |
      esker_prefix_quota_used_bytes{job="esker",instance="n1",prefix="/events/"} 80x15
      esker_prefix_quota_max_bytes{job="esker",instance="n1",prefix="/events/"} 100x15
      esker_prefix_quota_used_keys{job="esker",instance="n1",prefix="/events/"} 9x15

EskerPrefixWritesRejected:
  once per prefix:
    series: |
      esker_prefix_quota_rejected_total{job="esker",instance="n1",prefix="/events/"} 0+60x15
      esker_prefix_quota_rejected_total{job="esker",instance="n2",prefix="/events/"} 0+60x15
    fires:
      Writes under /events/ exceed its quota. Other keys are unaffected.: { severity: warning, job: esker, prefix: /events/ }
  the rejections have stopped:
    series: esker_prefix_quota_rejected_total{job="esker",instance="n1",prefix="/events/"} 0+60x5 300x9

EskerWritesRefused:
  the database is full, and another namespace has a full prefix:
    series: |
      grpc_server_handled_total{namespace="a",job="esker-peers",grpc_method="Put",grpc_code="ResourceExhausted"} 0+60x15
      esker_prefix_quota_rejected_total{namespace="b",job="esker-peers",prefix="/events/"} 0+60x15
    fires:
      esker-peers is rejecting writes because the database is full or corrupt, or the cluster is overloaded.:
        { severity: critical, namespace: a, job: esker-peers }
  the CORRUPT alarm is active, and a prefix is full:
    series: |
      grpc_server_handled_total{job="esker",grpc_method="Txn",grpc_code="DataLoss"} 0+60x15
      esker_prefix_quota_rejected_total{job="esker",prefix="/events/"} 0+60x15
    fires:
      esker is rejecting writes because the database is full or corrupt, or the cluster is overloaded.:
        { severity: critical, job: esker }
  only a prefix is full:
    series: |
      grpc_server_handled_total{job="esker",grpc_method="Txn",grpc_code="ResourceExhausted"} 0+60x15
      esker_prefix_quota_rejected_total{job="esker",prefix="/events/"} 0+60x15

EskerHistoryNotCompacted:
  it was never compacted:
    at: 70m
    series: |
      etcd_debugging_mvcc_current_revision{job="esker",instance="n1"} 12000000x70
      etcd_debugging_mvcc_compact_revision{job="esker",instance="n1"} -1x70
      esker_auto_compaction_by_space{job="esker",instance="n1"} 0x70
    fires:
      n1 has accumulated 12M revisions since the last compaction.: { severity: warning, job: esker, instance: n1 }
  it is compacted by space, or was compacted recently:
    at: 70m
    series: |
      etcd_debugging_mvcc_current_revision{job="esker",instance="n1"} 12000000x70
      etcd_debugging_mvcc_compact_revision{job="esker",instance="n1"} -1x70
      esker_auto_compaction_by_space{job="esker",instance="n1"} 1x70
      etcd_debugging_mvcc_current_revision{job="esker",instance="n2"} 12000000x70
      etcd_debugging_mvcc_compact_revision{job="esker",instance="n2"} 11000000x70

EskerSlowDisk:
  every fsync is slow:
    series: |
      etcd_disk_wal_fsync_duration_seconds_bucket{job="esker",instance="n1",le="0.128"} 0x15
      etcd_disk_wal_fsync_duration_seconds_bucket{job="esker",instance="n1",le="0.256"} 0+60x15
      etcd_disk_wal_fsync_duration_seconds_bucket{job="esker",instance="n1",le="+Inf"} 0+60x15
    fires:
      p99 WAL fsync latency on n1 is 254.7ms.: { severity: warning, job: esker, instance: n1 }
  one fsync in a thousand is slow:
    series: |
      etcd_disk_wal_fsync_duration_seconds_bucket{job="esker",instance="n1",le="0.064"} 0+999x15
      etcd_disk_wal_fsync_duration_seconds_bucket{job="esker",instance="n1",le="0.256"} 0+1000x15
      etcd_disk_wal_fsync_duration_seconds_bucket{job="esker",instance="n1",le="+Inf"} 0+1000x15

EskerLeaderChanges:
  four changes:
    at: 30m
    series: etcd_server_leader_changes_seen_total{job="esker",instance="n1"} 1x19 2 3 4 5x7
    fires:
      n1 has seen 4 leader changes in 15 minutes.: { severity: warning, job: esker, instance: n1 }
  three changes, in a window that the samples do not fill:
    at: 30m
    series: etcd_server_leader_changes_seen_total{job="esker",instance="n1"} _x17 1x2 2 3 4x8

EskerRepeatedRepairs:
  two repairs, between which the pod got a new address:
    series: |
      esker_member_repairs_total{job="esker",instance="10.0.0.1:2381",peer="http://n3:2380"} 0x3 1x3 stale
      esker_member_repairs_total{job="esker",instance="10.0.0.2:2381",peer="http://n3:2380"} _x9 1x3 2x2
    fires:
      The member at http://n3:2380 has lost its data more than once in a day.: { severity: warning, job: esker, peer: "http://n3:2380" }
  one repair, and several long ago:
    series: |
      esker_member_repairs_total{job="esker",instance="n1",peer="http://n2:2380"} 0x3 _x2 1x9
      esker_member_repairs_total{job="esker",instance="n1",peer="http://n3:2380"} 5x15

EskerCertificateExpiresSoon:
  in 10 days:
    series: esker_certificate_expiry_timestamp_seconds{job="esker",instance="n1",flag="cert-file"} 864000x15
    fires:
      The certificate in --cert-file on n1 expires within 14 days.: { severity: warning, job: esker, instance: n1, flag: cert-file }
  in 30 days, or so soon that the other alert fires:
    series: |
      esker_certificate_expiry_timestamp_seconds{job="esker",instance="n1",flag="cert-file"} 2592000x15
      esker_certificate_expiry_timestamp_seconds{job="esker",instance="n2",flag="cert-file"} 86400x15

EskerCertificateExpiring:
  tomorrow, or yesterday:
    series: |
      esker_certificate_expiry_timestamp_seconds{job="esker",instance="n1",flag="cert-file"} 86400x15
      esker_certificate_expiry_timestamp_seconds{job="esker",instance="n2",flag="cert-file"} -86400x15
    fires:
      The certificate in --cert-file on n1 expires within 3 days, or has expired.: { severity: critical, job: esker, instance: n1, flag: cert-file }
      The certificate in --cert-file on n2 expires within 3 days, or has expired.: { severity: critical, job: esker, instance: n2, flag: cert-file }
  in 10 days:
    series: esker_certificate_expiry_timestamp_seconds{job="esker",instance="n1",flag="cert-file"} 864000x15

EskerAuditLogFailing:
  a full disk, or lines that were dropped:
    series: |
      esker_audit_log_failing{job="esker",instance="n1"} 1x15
      esker_audit_log_lost_lines_total{job="esker",instance="n2"} 0+5x15
    fires:
      n1 cannot write its audit log, or has had to drop lines.: { severity: critical, job: esker, instance: n1 }
      n2 cannot write its audit log, or has had to drop lines.: { severity: critical, job: esker, instance: n2 }
  lines were dropped long ago:
    series: |
      esker_audit_log_failing{job="esker",instance="n1"} 0x15
      esker_audit_log_lost_lines_total{job="esker",instance="n1"} 5x15

EskerBackupBehind:
  it is stuck, and the backup in another namespace works:
    series: |
      esker_backup_age_seconds{namespace="a",job="esker-backup",instance="esker-backup-0"} 0+60x15
      esker_backup_age_seconds{namespace="b",job="esker-backup",instance="esker-backup-0"} 1x15
    fires:
      esker-backup lacks the writes of the last 15m 0s.: { severity: critical, namespace: a, job: esker-backup }
  one of two processes works:
    series: |
      esker_backup_age_seconds{job="esker-backup",instance="b1"} 0+60x15
      esker_backup_age_seconds{job="esker-backup",instance="b2"} 1x15

EskerClusterWentBackwards:
  a second history:
    series: esker_backup_epochs{job="esker-backup",instance="b"} 1x14 2
    fires:
      The cluster that esker-backup backs up has gone backwards or was replaced, so it may have lost data.: { severity: critical, job: esker-backup }
  the other history was deleted:
    series: esker_backup_epochs{job="esker-backup",instance="b"} 2x14 1

EskerBackupAbsent:
  it never started:
    series: up{job="esker-backup",instance="b"} 0x15
    fires:
      esker-backup is not running, or cannot be scraped.: { severity: critical, job: esker-backup }
  its pod is gone, and the backup in another namespace works:
    series: |
      esker_backup_age_seconds{namespace="a",job="esker-backup",instance="esker-backup-0"} 1x3 stale
      esker_backup_age_seconds{namespace="b",job="esker-backup",instance="esker-backup-0"} 1x15
    fires:
      esker-backup is not running, or cannot be scraped.: { severity: critical, namespace: a, job: esker-backup }
  one of two processes runs:
    series: |
      up{job="esker-backup",instance="b1"} 0x15
      up{job="esker-backup",instance="b2"} 1x15
      esker_backup_age_seconds{job="esker-backup",instance="b2"} 1x15

EskerBackupSnapshotOld:
  snapshots fail, and those in another namespace work:
    series: |
      esker_backup_snapshot_age_seconds{namespace="a",job="esker-backup",instance="esker-backup-0"} 10800+60x15
      esker_backup_snapshot_age_seconds{namespace="b",job="esker-backup",instance="esker-backup-0"} 0+60x15
    fires:
      The newest snapshot of esker-backup is 3h 15m 0s old.: { severity: warning, namespace: a, job: esker-backup }
  the next snapshot is due:
    series: esker_backup_snapshot_age_seconds{job="esker-backup",instance="b"} 2700+60x15

EskerQueueBehind:
  its workers have stopped:
    series: esker_queue_age_seconds{job="queues",instance="e",queue="mail"} 900+60x15
    fires:
      A job of the queue mail has been ready for 30m 0s.: { severity: warning, job: queues, queue: mail }
  a burst is worked off:
    series: esker_queue_age_seconds{job="queues",instance="e",queue="mail"} 0+60x10 0x5

EskerDeadLetters:
  two jobs were given up:
    series: esker_queue_jobs{job="queues",instance="e",queue="mail",state="dead"} 0x10 2x5
    fires:
      The queue mail has given up 2 of its jobs.: { severity: warning, job: queues, queue: mail }
  jobs wait for their retries:
    series: esker_queue_jobs{job="queues",instance="e",queue="mail",state="delayed"} 9x15

EskerQueuesUnreadable:
  the cluster refuses it:
    series: esker_queues_readable{job="queues",instance="e"} 0x15
    fires:
      queues does not report on its queues.: { severity: warning, job: queues }
  it has stopped:
    series: esker_queues_readable{job="queues",instance="e"} 1x3 stale
    fires:
      queues does not report on its queues.: { severity: warning, job: queues }
  it works:
    series: esker_queues_readable{job="queues",instance="e"} 1x15
