# Prometheus alert rules for Daymark. docs/monitoring.md explains them.
#
# No rule depends on the name of a job. Every member has the metric daymark_disk_writes_refused, so
# "and on (job, instance) daymark_disk_writes_refused" keeps a rule away from etcd, whose metrics have the same names.
groups:
  - name: daymark-members
    rules:
      - alert: DaymarkMemberDown
        expr: up == 0 and on (job, instance) last_over_time(daymark_disk_writes_refused[1d])
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: Prometheus cannot reach the member {{ $labels.instance }}.
          remedy: Start the member. If it has stopped by itself, the last line of its log has the error and a remedy.

      - alert: DaymarkMemberLost
        expr: |
          max by (job, Remote) (
            etcd_network_active_peers
              and on (job, instance, Remote) etcd_network_known_peers
              and on (job, instance) daymark_disk_writes_refused
          ) == 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: No other member has a connection to the member with the id {{ $labels.Remote }}.
          remedy: >-
            Run "daymark status" for its name. Start it, or repair the network or its certificate. If its data is gone,
            replace it. The cluster stops when it loses the majority of its members.

      - alert: DaymarkNoLeader
        expr: etcd_server_has_leader == 0 and on (job, instance) daymark_disk_writes_refused
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The member {{ $labels.instance }} has no leader, and serves no writes.
          remedy: >-
            A majority of the members must run and reach each other. The log of this member names those that it waits
            for. If the majority is lost for good, restore a backup.

      - alert: DaymarkFrequentElections
        expr: |
          increase(etcd_server_leader_changes_seen_total[15m]) > 4
            and on (job, instance) daymark_disk_writes_refused
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.instance }} has seen more than four changes of leader in 15 minutes.
          remedy: Look for slow disks, a lack of CPU and lost packets. For distant members, raise --election-timeout.

      # The member has not applied what a member that knows it had committed two minutes ago. A comparison of present
      # values would measure the time between two scrapes instead.
      - alert: DaymarkMemberLagging
        expr: |
          max by (job, server_id) (
            label_replace(
              etcd_network_known_peers * on (job, instance) group_left etcd_server_proposals_committed_total offset 2m,
              "server_id", "$1", "Remote", "(.*)"
            )
          )
            - on (job, server_id) group_right ()
          (etcd_server_id * on (job, instance) group_left etcd_server_proposals_applied_total) > 0
            and on (job, instance) daymark_disk_writes_refused
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.instance }} is more than two minutes behind the others.
          remedy: Look at its disk, CPU and network. If its log shows a snapshot that makes progress, wait for it.

      - alert: DaymarkDataCorrupt
        expr: |
          max by (job, server_id) (
            etcd_debugging_server_alarms{alarm_type="CORRUPT"} and on (job, instance) daymark_disk_writes_refused
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: The data of the member with the id {{ $labels.server_id }} differs. The cluster refuses writes.
          remedy: Replace that member, then run "daymark alarm disarm".

  - name: daymark-space
    rules:
      # Writes are refused below a reserve of at most 1 GiB. A small volume has a smaller reserve, and may be nearly
      # empty with less than 2 GiB free: the second condition leaves it alone while its data could double.
      - alert: DaymarkDiskNearlyFull
        expr: |
          daymark_disk_free_bytes < 2 * 2^30
            and daymark_disk_free_bytes < etcd_mvcc_db_total_size_in_bytes + 512 * 2^20
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B free.
          remedy: Free space on the volume or enlarge it, or remove history with "daymark compact" and "daymark defrag".

      - alert: DaymarkDiskFull
        expr: daymark_disk_writes_refused == 1
        labels:
          severity: critical
        annotations:
          summary: The member {{ $labels.instance }} refuses writes, because its disk is nearly full.
          remedy: Free space on the volume, enlarge it, or run "daymark compact". Writes then work without a restart.

      - alert: DaymarkQuotaNearlyReached
        expr: |
          etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.8
            and on (job, instance) daymark_disk_writes_refused
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The data of {{ $labels.instance }} takes {{ $value | humanizePercentage }} of its quota.
          remedy: >-
            Run "daymark compact" and "daymark defrag --cluster", and set --auto-compaction-retention. If that frees too
            little, delete keys or lagging bookmarks, or raise --quota-backend-bytes.

      - alert: DaymarkQuotaReached
        expr: |
          max by (job) (
            etcd_debugging_server_alarms{alarm_type="NOSPACE"} and on (job, instance) daymark_disk_writes_refused
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: The cluster {{ $labels.job }} has reached its quota, and refuses writes.
          remedy: Run "daymark compact", "daymark defrag --cluster" and "daymark alarm disarm".

      - alert: DaymarkSlowSyncs
        expr: |
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.25
            and on (job, instance) daymark_disk_writes_refused
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: One in 100 syncs of the log on {{ $labels.instance }} takes {{ $value | humanizeDuration }} or more.
          remedy: Writes wait for the disk. Move other load away from it, or put --wal-dir on a faster one.

  - name: daymark-certificates
    rules:
      - alert: DaymarkCertificateExpiresSoon
        expr: daymark_certificate_expiry_timestamp_seconds - time() < 21 * 86400 >= 3 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The {{ $labels.use }} certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}.
          remedy: Replace the files of the certificate and its key. The member reads them without a restart.

      - alert: DaymarkCertificateExpires
        expr: daymark_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels:
          severity: critical
        annotations:
          summary: >-
            The {{ $labels.use }} certificate of {{ $labels.instance }}
            {{ if lt $value 0.0 }}has expired{{ else }}ends in {{ $value | humanizeDuration }}{{ end }}.
          remedy: Replace the files of the certificate and its key. The member reads them without a restart.

  - name: daymark-consumers
    rules:
      # 128 MiB is half of the default maximum lag.
      - alert: DaymarkBookmarkLagging
        expr: |
          max by (job, name) (daymark_bookmark_lag_seconds) > 900
            or max by (job, name) (daymark_bookmark_lag_bytes) > 128 * 2^20
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The consumer of the bookmark {{ $labels.name }} is more than 15 minutes or 128 MiB behind.
          remedy: Start or repair the consumer. If it is gone for good, free its events with "daymark bookmark delete".

      - alert: DaymarkBookmarkLost
        expr: max by (job) (daymark_bookmarks{state="lost"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The cluster {{ $labels.job }} has lost bookmarks ({{ $value }}). Their consumers have missed events.
          remedy: >-
            "daymark bookmark list" shows the reason. The consumer has to create its bookmark anew and list its keys
            again. Delete the bookmark if nobody needs it.

      - alert: DaymarkSlowWatchers
        expr: etcd_debugging_mvcc_slow_watcher_total > 0 and on (job, instance) daymark_disk_writes_refused
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Watchers of {{ $labels.instance }} are behind ({{ $value }}).
          remedy: Look for clients that read their events too slowly. Their watches fail at the next compaction.

  - name: daymark-records
    rules:
      - alert: DaymarkLogLinesDropped
        expr: increase(daymark_log_lines_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.instance }} drops log lines.
          remedy: Repair the reader of its log or the disk of its log file, or raise --log-level.

      # The last value counts for a week, so the alert also fires if "daymark backup run" has stopped. The value
      # is 0 until the first full backup is done.
      - alert: DaymarkBackupStale
        expr: |
          time() - max without (instance, pod) (last_over_time(daymark_backup_last_success_timestamp_seconds[1w]))
            > 3600
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: The backup {{ $labels.job }} holds nothing of the last hour.
          remedy: Start "daymark backup run", or read in its log why it cannot reach the cluster or the backups.
