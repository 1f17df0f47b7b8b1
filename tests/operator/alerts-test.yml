# Tests of monitoring/alerts.yml for `promtool test rules`: when each alert fires, and when it does not. The member m:1
# has the fault, m:2 is healthy, and e:1 is an etcd with the same fault.
rule_files: [../../monitoring/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a member is down for an hour, another restarts
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0 stale }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:2"}', values: 0x60 }
      - { series: 'up{job="j", instance="m:1"}', values: 1 0x60 }
      - { series: 'up{job="j", instance="m:2"}', values: 1 0 0 1x60 }
      - { series: 'up{job="j", instance="e:1"}', values: 0x60 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkMemberDown", alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkMemberDown", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: a member is lost, another was removed
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x60 }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:2"}', values: 0x60 }
      - { series: 'etcd_network_active_peers{job="j", instance="m:1", Remote="c"}', values: 1 0x9 }
      - { series: 'etcd_network_known_peers{job="j", instance="m:1", Remote="c"}', values: 1x9 }
      - { series: 'etcd_network_active_peers{job="j", instance="m:1", Remote="d"}', values: 0x9 }
    promql_expr_test:
      - expr: count by (Remote) (ALERTS{alertname="DaymarkMemberLost", alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: count by (Remote) (ALERTS{alertname="DaymarkMemberLost", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{Remote="c"}', value: 1 }]

  - name: one member cannot reach c, and none can reach d
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x9 }
      - { series: 'etcd_server_has_leader{job="j", instance="m:1"}', values: 1x9 }
      - { series: 'etcd_network_known_peers{job="j", instance="m:1", Remote="c"}', values: 1x9 }
      - { series: 'etcd_network_known_peers{job="j", instance="m:1", Remote="d"}', values: 1x9 }
      - { series: 'etcd_network_active_peers{job="j", instance="m:1", Remote="c"}', values: 1 0x9 }
      - { series: 'etcd_network_active_peers{job="j", instance="m:1", Remote="d"}', values: 1 0x9 }
      - { series: 'etcd_network_active_peers{job="j", instance="m:2", Remote="c"}', values: 1x9 }
    promql_expr_test:
      - expr: count by (instance, Remote) (ALERTS{alertname="DaymarkLinkDown", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{instance="m:1", Remote="c"}', value: 1 }]

  - name: no leader
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x60 }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:2"}', values: 0x60 }
      - { series: 'etcd_server_has_leader{job="j", instance="m:1"}', values: 1 0x9 }
      - { series: 'etcd_server_has_leader{job="j", instance="m:2"}', values: 1 0 1x9 }
      - { series: 'etcd_server_has_leader{job="j", instance="e:1"}', values: 1 0x9 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkNoLeader", alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkNoLeader", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: a replica is cut off, another keeps up
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x9 }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:3"}', values: 0x9 }
      - { series: 'daymark_member_is_replica{job="j", instance="m:1"}', values: 1x9 }
      - { series: 'etcd_server_has_leader{job="j", instance="m:1"}', values: 1 0x9 }
      - { series: 'daymark_replica_lag_seconds{job="j", instance="m:1"}', values: 0+60x9 }
      - { series: 'daymark_replica_lag_seconds{job="j", instance="m:2"}', values: 0.1 20 0.1x8 }
      - { series: 'daymark_cluster_member{job="j", instance="m:3", id="a", role="replica"}', values: 1x9 }
      - { series: 'etcd_network_active_peers{job="j", instance="m:3", Remote="a"}', values: 1 0x9 }
      - { series: 'etcd_network_known_peers{job="j", instance="m:3", Remote="a"}', values: 1x9 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{alertname="DaymarkReplicaBehind", instance="m:1"}', value: 1 }]

  - name: elections
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x60 }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:2"}', values: 0x60 }
      - { series: 'etcd_server_leader_changes_seen_total{job="j", instance="m:1"}', values: 0+1x30 }
      - { series: 'etcd_server_leader_changes_seen_total{job="j", instance="m:2"}', values: 1 2 3x30 }
      - { series: 'etcd_server_leader_changes_seen_total{job="j", instance="e:1"}', values: 0+1x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkFrequentElections", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkFrequentElections", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: a member is late and pauses, another was late once
    interval: 1m
    input_series:
      - { series: 'daymark_peer_late_seconds{job="j", instance="m:1", name="c"}', values: 0 12 3 12 9x9 }
      - { series: 'daymark_peer_late_seconds{job="j", instance="m:2", name="c"}', values: 0 15 0x11 }
      - { series: 'daymark_paused_seconds{job="j", instance="m:1"}', values: 0 12x12 }
      - { series: 'daymark_paused_seconds{job="j", instance="m:2"}', values: 0 15 0x11 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="DaymarkSlowLink", instance="m:1"}', value: 1 }
          - { labels: '{alertname="DaymarkMemberPauses", instance="m:1"}', value: 1 }

  - name: the clock of one member of three jumps
    interval: 1m
    input_series:
      - { series: 'daymark_clock_jump_seconds{job="j", instance="m:1"}', values: 0 -7200x9 }
      - { series: 'daymark_clock_jump_seconds{job="j", instance="m:2"}', values: 0x10 }
      - { series: 'daymark_peer_clock_ahead_seconds{job="j", instance="m:1", name="b"}', values: 0 7200x9 }
      - { series: 'daymark_peer_clock_ahead_seconds{job="j", instance="m:1", name="c"}', values: 0 7200x9 }
      - { series: 'daymark_peer_clock_ahead_seconds{job="j", instance="m:2", name="a"}', values: 0 -7200x9 }
      - { series: 'daymark_peer_clock_ahead_seconds{job="j", instance="m:2", name="c"}', values: 0x10 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="DaymarkClockJumped", instance="m:1"}', value: 1 }
          - { labels: '{alertname="DaymarkClockDiffers", instance="m:1"}', value: 1 }

  - name: a member stands still, another is a few seconds behind
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x60 }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:2"}', values: 0x60 }
      - { series: 'etcd_server_id{job="j", instance="m:1", server_id="a"}', values: 1x30 }
      - { series: 'etcd_server_id{job="j", instance="m:2", server_id="b"}', values: 1x30 }
      - { series: 'etcd_network_known_peers{job="j", instance="m:2", Remote="a"}', values: 1x30 }
      - { series: 'etcd_network_known_peers{job="j", instance="m:2", Remote="b"}', values: 1x30 }
      - { series: 'etcd_server_proposals_committed_total{job="j", instance="m:2"}', values: 9000+60000x30 }
      - { series: 'etcd_server_proposals_applied_total{job="j", instance="m:2"}', values: 0+60000x30 }
      - { series: 'etcd_server_proposals_applied_total{job="j", instance="m:1"}', values: 9000x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkMemberLagging", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkMemberLagging", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: alarms
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x60 }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:2"}', values: 0x60 }
      - { series: 'etcd_debugging_server_alarms{job="j", instance="m:2", alarm_type="CORRUPT", server_id="a"}', values: _ 1x9 }
      - { series: 'etcd_debugging_server_alarms{job="j", instance="m:2", alarm_type="NOSPACE", server_id="a"}', values: _ _ 1x9 }
    promql_expr_test:
      - expr: count by (server_id) (ALERTS{alertname="DaymarkDataCorrupt", alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count by (server_id) (ALERTS{alertname="DaymarkDataCorrupt", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{server_id="a"}', value: 1 }]
      - expr: count by (job) (ALERTS{alertname="DaymarkQuotaReached", alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="DaymarkQuotaReached", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{job="j"}', value: 1 }]

  - name: a disk fills, and a small one has a small reserve
    interval: 1m
    input_series:
      - { series: 'daymark_disk_free_bytes{job="j", instance="m:1"}', values: 3e9-1e8x25 }
      - { series: 'daymark_disk_reserve_bytes{job="j", instance="m:1"}', values: 1073741824x25 }
      - { series: 'daymark_disk_free_bytes{job="j", instance="m:2"}', values: 9e8x25 }
      - { series: 'daymark_disk_reserve_bytes{job="j", instance="m:2"}', values: 268435456x25 }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x19 1x5 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkDiskNearlyFull", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkDiskNearlyFull", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="DaymarkDiskFull", alertstate="firing"})
        eval_time: 19m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkDiskFull", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: a quota is near, another member has none
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x60 }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:2"}', values: 0x60 }
      - { series: 'etcd_mvcc_db_total_size_in_bytes{job="j", instance="m:1"}', values: 70+1x30 }
      - { series: 'etcd_mvcc_db_total_size_in_bytes{job="j", instance="m:2"}', values: 90x30 }
      - { series: 'etcd_mvcc_db_total_size_in_bytes{job="j", instance="e:1"}', values: 70+1x30 }
      - { series: 'etcd_server_quota_backend_bytes{job="j", instance="m:1"}', values: 100x30 }
      - { series: 'etcd_server_quota_backend_bytes{job="j", instance="m:2"}', values: -1x30 }
      - { series: 'etcd_server_quota_backend_bytes{job="j", instance="e:1"}', values: 100x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkQuotaNearlyReached", alertstate="firing"})
        eval_time: 19m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkQuotaNearlyReached", alertstate="firing"})
        eval_time: 25m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: calls fail and are slow, while a tenant of another member meets its limits
    interval: 1m
    input_series:
      - { series: 'daymark_troubled_calls_total{job="j", instance="m:1", outcome="refused"}', values: 0+60x20 }
      - { series: 'daymark_troubled_calls_total{job="j", instance="m:1", outcome="slow"}', values: 0+120x20 }
      - { series: 'daymark_troubled_calls_total{job="j", instance="m:2", outcome="limited"}', values: 0+600x20 }
      - { series: 'daymark_troubled_calls_total{job="j", instance="m:2", outcome="slow"}', values: 0+6x20 }
      - { series: 'grpc_server_started_total{job="j", instance="m:1", grpc_service="etcdserverpb.KV"}', values: 0+600x20 }
      - { series: 'grpc_server_started_total{job="j", instance="m:2", grpc_service="etcdserverpb.KV"}', values: 0+600x20 }
      - { series: 'daymark_log_stalled_seconds{job="j", instance="m:1"}', values: 0+60x20 }
      - { series: 'daymark_log_stalled_seconds{job="j", instance="m:2"}', values: 0 0 0 0 3 0x20 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkCallsFail", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="DaymarkCallsSlow", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="DaymarkLogHangs", alertstate="firing"})
        eval_time: 4m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: a root password has no effect in one of two clusters
    interval: 1m
    input_series:
      - { series: 'daymark_root_password_ignored{job="j", instance="m:1"}', values: 1x9 }
      - { series: 'daymark_root_password_ignored{job="k", instance="m:2"}', values: 0x9 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="DaymarkRootPasswordIgnored", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{job="j"}', value: 1 }]

  - name: clients are locked out, while another member sees only a scanner
    interval: 1m
    input_series:
      - { series: 'daymark_ongoing_rejections{job="j", instance="m:1", stage="connection", locked_out="true"}', values: 50x9 }
      - { series: 'daymark_ongoing_rejections{job="j", instance="m:1", stage="handshake", locked_out="true"}', values: 50x9 }
      - { series: 'daymark_ongoing_rejections{job="j", instance="m:1", stage="login", locked_out="true"}', values: 50x9 }
      - { series: 'daymark_ongoing_rejections{job="j", instance="m:2", stage="handshake", locked_out="false"}', values: 50x9 }
      - { series: 'daymark_net_connections_limit{job="j", instance="m:1"}', values: 1000x9 }
      - { series: 'daymark_net_connections_limit{job="j", instance="m:2"}', values: 1000x9 }
      - { series: 'daymark_net_connections_available{job="j", instance="m:1"}', values: 0x9 }
      - { series: 'daymark_net_connections_available{job="j", instance="m:2"}', values: 300x9 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkHandshakesRejected", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="DaymarkLoginsRejected", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="DaymarkConnectionLimitNear", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="DaymarkConnectionLimitReached", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: a member is close to its memory limit, and then calls keep waiting
    interval: 1m
    input_series:
      - { series: 'daymark_memory_limit_bytes{job="j", instance="m:1"}', values: 1000x9 }
      - { series: 'daymark_memory_limit_bytes{job="j", instance="m:2"}', values: 1000x9 }
      - { series: 'daymark_memory_used_bytes{job="j", instance="m:1"}', values: 900x3 500x5 }
      - { series: 'daymark_memory_used_bytes{job="j", instance="m:2"}', values: 800x9 }
      - { series: 'daymark_memory_waiting_seconds{job="j", instance="m:1"}', values: 0x2 10+60x6 }
      - { series: 'daymark_memory_waiting_seconds{job="j", instance="m:2"}', values: 0.5x9 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkMemoryLow", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkMemoryLow", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: slow syncs
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x60 }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:2"}', values: 0x60 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="j", instance="m:1", le="0.128"}', values: 0+90x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="j", instance="m:1", le="1.024"}', values: 0+100x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="j", instance="m:1", le="+Inf"}', values: 0+100x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="j", instance="m:2", le="0.128"}', values: 0+100x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="j", instance="m:2", le="1.024"}', values: 0+100x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="j", instance="m:2", le="+Inf"}', values: 0+100x20 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkSlowSyncs", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkSlowSyncs", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: a certificate ends after 30 days and an hour, another after three days and an hour
    interval: 1m
    input_series:
      - { series: 'daymark_certificate_expiry_timestamp_seconds{job="j", instance="m:1"}', values: 2595600x120 }
      - { series: 'daymark_certificate_expiry_timestamp_seconds{job="j", instance="m:2"}', values: 262800x120 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkCertificateExpiresSoon", alertstate="firing"})
        eval_time: 59m
        exp_samples: [{ labels: '{instance="m:2"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="DaymarkCertificateExpiresSoon", alertstate="firing"})
        eval_time: 2h
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="DaymarkCertificateExpires", alertstate="firing"})
        eval_time: 59m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkCertificateExpires", alertstate="firing"})
        eval_time: 61m
        exp_samples: [{ labels: '{instance="m:2"}', value: 1 }]

  - name: one peer certificate stays invalid, and another is corrected at once
    interval: 1m
    input_series:
      - { series: 'daymark_certificate_refused{job="j", instance="m:1"}', values: 1x5 }
      - { series: 'daymark_certificate_refused{job="j", instance="m:2"}', values: 1 stale }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkCertificateRefused", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: a consumer is away until its bookmark is lost
    interval: 1m
    input_series:
      - { series: 'daymark_bookmark_lag_seconds{job="j", instance="m:1", name="away"}', values: 0+60x30 }
      - { series: 'daymark_bookmark_lag_seconds{job="j", instance="m:2", name="away"}', values: 0+60x30 }
      - { series: 'daymark_bookmark_lag_seconds{job="j", instance="m:1", name="busy"}', values: 5x30 }
      - { series: 'daymark_bookmarks{job="j", instance="m:1", state="lost"}', values: 0x29 1x9 }
    promql_expr_test:
      - expr: count by (name) (ALERTS{alertname="DaymarkBookmarkLagging", alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count by (name) (ALERTS{alertname="DaymarkBookmarkLagging", alertstate="firing"})
        eval_time: 25m
        exp_samples: [{ labels: '{name="away"}', value: 1 }]
      - expr: count by (job) (ALERTS{alertname="DaymarkBookmarkLost", alertstate="firing"})
        eval_time: 30m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="DaymarkBookmarkLost", alertstate="firing"})
        eval_time: 36m
        exp_samples: [{ labels: '{job="j"}', value: 1 }]

  - name: slow watchers
    interval: 1m
    input_series:
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:1"}', values: 0x60 }
      - { series: 'daymark_disk_writes_refused{job="j", instance="m:2"}', values: 0x60 }
      - { series: 'etcd_debugging_mvcc_slow_watcher_total{job="j", instance="m:1"}', values: 2x20 }
      - { series: 'etcd_debugging_mvcc_slow_watcher_total{job="j", instance="m:2"}', values: 3x5 0x15 }
      - { series: 'etcd_debugging_mvcc_slow_watcher_total{job="j", instance="e:1"}', values: 2x20 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkSlowWatchers", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkSlowWatchers", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]

  - name: a tenant grows to its quota, and a fill stops
    interval: 1m
    input_series:
      - { series: 'daymark_tenants_near_quota{job="j", instance="m:1"}', values: 0x4 1x20 0x60 }
      - { series: 'daymark_tenants_at_quota{job="j", instance="m:1"}', values: 0x25 1x60 }
      - { series: 'daymark_tenants_oldest_fill_seconds{job="j", instance="m:1"}', values: 0+60x80 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="DaymarkTenantQuotaNearlyReached", alertstate="firing"})
        eval_time: 12m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="DaymarkTenantQuotaNearlyReached", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="j"}', value: 1 }]
      - expr: count by (job) (ALERTS{alertname="DaymarkTenantQuotaReached", alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="DaymarkTenantQuotaReached", alertstate="firing"})
        eval_time: 28m
        exp_samples: [{ labels: '{job="j"}', value: 1 }]
      - expr: count by (job) (ALERTS{alertname="DaymarkTenantFillStuck", alertstate="firing"})
        eval_time: 58m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="DaymarkTenantFillStuck", alertstate="firing"})
        eval_time: 62m
        exp_samples: [{ labels: '{job="j"}', value: 1 }]

  - name: one member finds a tenant corrupt, and all know of a lost bookmark
    interval: 1m
    input_series:
      - { series: 'daymark_tenants_corrupt{job="j", instance="m:1"}', values: 0x4 1x20 }
      - { series: 'daymark_tenants_corrupt{job="j", instance="m:2"}', values: 0x25 }
      - { series: 'daymark_tenants_lost_bookmarks{job="j", instance="m:1"}', values: 0x4 1x20 }
      - { series: 'daymark_tenants_lost_bookmarks{job="j", instance="m:2"}', values: 0x9 1x15 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname=~"DaymarkTenant.*", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{ labels: '{alertname="DaymarkTenantDataCorrupt"}', value: 1 }]
      - expr: count by (job) (ALERTS{alertname="DaymarkTenantBookmarkLost", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{ labels: '{job="j"}', value: 1 }]

  - name: dropped log lines
    interval: 1m
    input_series:
      - { series: 'daymark_log_lines_dropped_total{job="j", instance="m:1"}', values: 0x4 70x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DaymarkLogLinesDropped", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="DaymarkLogLinesDropped", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{instance="m:1"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="DaymarkLogLinesDropped", alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: a backup fails after ten minutes
    interval: 1m
    input_series:
      - { series: 'daymark_backup_last_success_timestamp_seconds{job="j", instance="b:1"}', values: 0+60x10 600x120 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="DaymarkBackupStale", alertstate="firing"})
        eval_time: 70m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="DaymarkBackupStale", alertstate="firing"})
        eval_time: 90m
        exp_samples: [{ labels: '{job="j"}', value: 1 }]

  - name: a backup stops after ten minutes
    interval: 1m
    input_series:
      - { series: 'daymark_backup_last_success_timestamp_seconds{job="j", instance="b:1"}', values: 0+60x10 stale }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="DaymarkBackupStale", alertstate="firing"})
        eval_time: 70m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="DaymarkBackupStale", alertstate="firing"})
        eval_time: 5h
        exp_samples: [{ labels: '{job="j"}', value: 1 }]

  - name: a backup moves to another machine
    interval: 1m
    input_series:
      - { series: 'daymark_backup_last_success_timestamp_seconds{job="j", instance="b:1"}', values: 0+60x10 stale }
      - { series: 'daymark_backup_last_success_timestamp_seconds{job="j", instance="b:2"}', values: _x10 600+60x120 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="DaymarkBackupStale", alertstate="firing"})
        eval_time: 2h
        exp_samples: []

  - name: a proxy loses the directory and a member after ten minutes, and ends after thirty
    interval: 1m
    input_series:
      - { series: 'up{job="j", instance="p:1"}', values: 1x30 0x10 }
      - { series: 'daymark_proxy_directory_up{job="j", instance="p:1"}', values: 1x10 0x19 stale }
      - { series: 'daymark_proxy_links_down{job="j", instance="p:1", cell="c1"}', values: 0x10 2x19 stale }
      - { series: 'daymark_proxy_unsettled_switches{job="j", instance="p:1"}', values: 1x30 stale }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="DaymarkProxyWithoutDirectory"}', value: 1 }
          - { labels: '{alertname="DaymarkProxyLinksDown"}', value: 1 }
          - { labels: '{alertname="DaymarkProxySwitchUnsettled"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{ labels: '{alertname="DaymarkProxyDown"}', value: 1 }]
