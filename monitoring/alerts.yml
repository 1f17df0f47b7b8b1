# Prometheus alert rules for Daymark. docs/guides/monitoring.md explains them. An alert with the annotation "finding" has the
# threshold and the remedy of that finding of "daymark status" and the console; server/member/tests/health.rs checks it.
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
          finding: member-down
          remedy: >-
            Check the address, and start the member. If it has stopped by itself, the last line of its log says why.

      - alert: DaymarkMemberLost
        expr: |
          max by (job, Remote) (
            etcd_network_active_peers
              and on (job, instance, Remote) etcd_network_known_peers
              and on (job, instance) daymark_disk_writes_refused
          ) == 0
            unless on (job, Remote) label_replace(daymark_cluster_member{role="replica"}, "Remote", "$1", "id", "(.*)")
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: No other member has a connection to the member {{ $labels.Remote }}. `daymark status` names it.
          finding: member-down
          remedy: Start it, or repair the network to it.

      # Other members do reach it, so the alert above stays silent.
      - alert: DaymarkLinkDown
        expr: |
          etcd_network_active_peers == 0
            and on (job, instance, Remote) etcd_network_known_peers
            and on (job, instance) daymark_disk_writes_refused
            and on (job, instance) etcd_server_has_leader == 1
            and on (job, Remote) etcd_network_active_peers == 1
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.instance }} has no connection to the member {{ $labels.Remote }}, although others have.
          finding: link-down
          remedy: Check network, firewall and peer certificates between these members, before you stop any member.

      - alert: DaymarkNoLeader
        expr: |
          etcd_server_has_leader == 0 and on (job, instance) daymark_disk_writes_refused
            unless on (job, instance) daymark_member_is_replica == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The member {{ $labels.instance }} has no leader, and serves no writes. `daymark status` says why.
          finding: quorum-lost
          remedy: >-
            Bring back a majority of the voters: start the process, or repair the network to it. Only if they are lost
            for good: restore a backup with `daymark backup restore`, or restart one surviving member with
            --force-new-cluster, which removes all others from the cluster. Both may lose the newest writes.

      # The two critical alerts above leave replicas out, because the cluster does without them.
      - alert: DaymarkReplicaBehind
        expr: daymark_replica_lag_seconds > 7
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The replica {{ $labels.instance }} was last current {{ $value | humanizeDuration }} ago.
          finding: replica-behind
          remedy: >-
            Check the network between {{ $labels.instance }} and the voters, and its disk. It catches up by itself, and
            the other members serve meanwhile.

      - alert: DaymarkFrequentElections
        expr: |
          increase(etcd_server_leader_changes_seen_total[15m]) > 4
            and on (job, instance) daymark_disk_writes_refused
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.instance }} has seen more than four changes of leader in 15 minutes.
          finding: frequent-elections
          remedy: >-
            Look for members that crash, slow disks, a lack of CPU and lost packets. For distant members, raise
            --election-timeout.

      - alert: DaymarkSlowLink
        expr: avg_over_time(daymark_peer_late_seconds[2m]) >= 5 and daymark_peer_late_seconds
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.instance }} gets late answers from {{ $labels.name }}. `daymark status` says which is at fault.
          finding: slow-link
          remedy: Check that network for delay, lost packets, a wrong MTU and other traffic that fills it.

      - alert: DaymarkMemberPauses
        expr: avg_over_time(daymark_paused_seconds[2m]) >= 5 and daymark_paused_seconds
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.instance }} stands still again and again.
          finding: member-pauses
          remedy: >-
            Check the machine of {{ $labels.instance }} for swapping, a lack of CPU, a CPU limit that throttles it, and a
            busy host.

      - alert: DaymarkClockJumped
        expr: abs(daymark_clock_jump_seconds) > 1
        labels:
          severity: warning
        annotations:
          summary: The clock of the member {{ $labels.instance }} has jumped by {{ $value | humanizeDuration }}.
          finding: clock-jumped
          remedy: >-
            Check the time service of {{ $labels.instance }}, such as NTP. Certificates, tokens and the times of revisions
            depend on it.

      # The clock differs from those of most other members.
      - alert: DaymarkClockDiffers
        expr: avg by (job, instance) (abs(daymark_peer_clock_ahead_seconds) > bool 1) > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The clock of the member {{ $labels.instance }} differs from the others' by more than a second.
          finding: clock-differs
          remedy: >-
            Check the time service of {{ $labels.instance }}, such as NTP. Certificates, tokens and the times of revisions
            depend on it.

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
          finding: member-lags
          remedy: Wait while it catches up. If the gap grows, check the disk and the network of {{ $labels.instance }}.

      # Three calls in five seconds.
      - alert: DaymarkCallsFail
        expr: sum by (job, instance) (rate(daymark_troubled_calls_total{outcome=~"failed|refused"}[2m])) >= 0.6
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Calls of clients fail on {{ $labels.instance }}. `daymark status` says why.
          finding: calls-fail
          remedy: >-
            `daymark top` shows the calls that go wrong, and the busiest clients. If none stands out, check CPU, disk
            and network of the members.

      - alert: DaymarkHandshakesRejected
        expr: daymark_ongoing_rejections{stage="handshake", locked_out="true"} > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The server {{ $labels.instance }} keeps rejecting the certificate of a client. `daymark status` names it.
          finding: handshakes-rejected
          remedy: >-
            Renew the certificates of these clients, or correct their TLS settings. The member's log has the reason
            for each rejection.

      - alert: DaymarkLoginsRejected
        expr: daymark_ongoing_rejections{stage="login", locked_out="true"} > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The server {{ $labels.instance }} keeps rejecting the credentials of a client. `daymark status` names it.
          finding: logins-rejected
          remedy: >-
            Give these clients valid credentials, or create their users with `daymark user add` and grant them a role.

      - alert: DaymarkRootPasswordIgnored
        expr: max by (job) (daymark_root_password_ignored) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: ETCD_ROOT_PASSWORD has no effect in {{ $labels.job }}. The store is open to all clients.
          finding: root-password-ignored
          remedy: >-
            Run `daymark user add root` if that user is missing, and then `daymark auth enable`. If the store is meant
            to be open, remove the setting.

      - alert: DaymarkMemoryLow
        expr: daymark_memory_used_bytes / daymark_memory_limit_bytes >= 0.85 or daymark_memory_waiting_seconds >= 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.instance }} is close to its memory limit, or calls keep waiting for memory.
          finding: memory-low
          remedy: >-
            Look for a client that hangs or transfers a lot of data; `daymark top` shows the busiest. If the load is
            expected, restart the members with more memory.

      - alert: DaymarkConnectionLimitNear
        expr: 1 - daymark_net_connections_available / daymark_net_connections_limit >= 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The server {{ $labels.instance }} is close to its connection limit.
          finding: connection-limit-near
          remedy: >-
            Restart a client that leaks connections; `daymark status` as root names the host with the most. If all are
            needed, raise the member's limit of open files or its memory.

      - alert: DaymarkConnectionLimitReached
        expr: daymark_ongoing_rejections{stage="connection"} > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The server {{ $labels.instance }} has reached its connection limit, and rejects new clients.
          finding: connection-limit
          remedy: >-
            Restart a client that leaks connections; `daymark status` as root names the host with the most. If all are
            needed, raise the member's limit of open files or its memory.

      - alert: DaymarkCallsSlow
        expr: |
          sum by (job, instance) (rate(daymark_troubled_calls_total{outcome="slow"}[5m]))
            / sum by (job, instance) (rate(grpc_server_started_total{grpc_service="etcdserverpb.KV"}[5m])) >= 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls on {{ $labels.instance }} are slow.'
          finding: calls-slow
          remedy: >-
            `daymark top` shows the calls that go wrong, and the busiest clients. If none stands out, check CPU, disk
            and network of the members.

      - alert: DaymarkLogHangs
        expr: daymark_log_stalled_seconds >= 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} hangs, so the member does not count towards the quorum.
          finding: log-hangs
          remedy: >-
            Repair the disk of {{ $labels.instance }}, or the way to it. The member goes on by itself once its disk
            answers.

      - alert: DaymarkDataCorrupt
        expr: |
          max by (job, server_id) (
            etcd_debugging_server_alarms{alarm_type="CORRUPT"} and on (job, instance) daymark_disk_writes_refused
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: The data of the member with the id {{ $labels.server_id }} differs. The cluster refuses writes.
          finding: corrupt
          remedy: >-
            Find the damaged member with `daymark alarm list`.
            If its ID is 0, no majority agrees, so delete nothing yet.
            Otherwise stop that member and run `daymark alarm disarm`. Then run `daymark member remove ID`,
            delete the data directory of that member, and add it again with `daymark member add`.

  - name: daymark-space
    rules:
      # Writes are refused below the reserve, which depends on the size of the volume.
      - alert: DaymarkDiskNearlyFull
        expr: daymark_disk_free_bytes < 2 * daymark_disk_reserve_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B free.
          finding: disk-low
          remedy: Delete other files on the volume of {{ $labels.instance }}, or enlarge that volume.

      - alert: DaymarkDiskFull
        expr: daymark_disk_writes_refused == 1
        labels:
          severity: critical
        annotations:
          summary: The member {{ $labels.instance }} refuses writes, because its disk is nearly full.
          finding: disk-full
          remedy: >-
            Delete other files on the volume of {{ $labels.instance }}, or enlarge that volume. If the data is large,
            `daymark compact` deletes its history. Writes resume without a restart.

      - alert: DaymarkQuotaNearlyReached
        expr: |
          etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) >= 0.8
            and on (job, instance) daymark_disk_writes_refused
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The data of {{ $labels.instance }} takes {{ $value | humanizePercentage }} of its quota.
          finding: quota-near
          remedy: >-
            Run `daymark compact`, then `daymark defrag --cluster`. If that frees too little, delete keys first, or
            raise --quota-backend-bytes on all members.
            While a mistake is still to be undone, raise the quota and do not compact.

      - alert: DaymarkQuotaReached
        expr: |
          max by (job) (
            etcd_debugging_server_alarms{alarm_type="NOSPACE"} and on (job, instance) daymark_disk_writes_refused
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: The cluster {{ $labels.job }} has reached its quota, and refuses writes.
          finding: quota-reached
          remedy: >-
            Run `daymark compact`, then `daymark defrag --cluster`, then `daymark alarm disarm`. If that frees too
            little, delete keys first, or raise --quota-backend-bytes on all members.
            While a mistake is still to be undone, raise the quota and do not compact.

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
        expr: daymark_certificate_expiry_timestamp_seconds - time() < 30 * 86400 >= 3 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The {{ $labels.use }} certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}.
          finding: certificate-expires
          remedy: >-
            Put a new certificate and its key into the files of the {{ $labels.use }} certificate on {{ $labels.instance
            }}. It needs no restart.

      - alert: DaymarkCertificateExpires
        expr: daymark_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels:
          severity: critical
        annotations:
          summary: >-
            The {{ $labels.use }} certificate of {{ $labels.instance }}
            {{ if lt $value 0.0 }}has expired{{ else }}ends in {{ $value | humanizeDuration }}{{ end }}.
          finding: certificate-expired
          remedy: >-
            Put a new certificate and its key into the files of the {{ $labels.use }} certificate on {{ $labels.instance
            }}. It needs no restart.

      - alert: DaymarkCertificateRefused
        expr: daymark_certificate_refused == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            The other members will refuse the {{ $labels.use }} certificate of {{ $labels.instance }}:
            {{ $labels.reason }}.
          finding: certificate-refused
          remedy: >-
            Replace the certificate before you restart any member. It is judged by the member's own peer TLS settings,
            so correct those if they differ from the other members'.

  - name: daymark-consumers
    rules:
      # 128 MiB is half of the default maximum lag. A consumer that restarts raises no alert.
      - alert: DaymarkBookmarkLagging
        expr: |
          max by (job, name) (min_over_time(daymark_bookmark_lag_seconds[10m])) >= 30
            or max by (job, name) (daymark_bookmark_lag_bytes) >= 128 * 2^20
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The consumer of the bookmark {{ $labels.name }} stays 30 seconds or 128 MiB behind.
          finding: consumer-lags
          remedy: >-
            Start that consumer, or make it faster. It resumes where it stopped. If it is gone for good, run `daymark
            bookmark delete NAME`.

      - alert: DaymarkBookmarkLost
        expr: max by (job) (daymark_bookmarks{state="lost"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The cluster {{ $labels.job }} has lost bookmarks ({{ $value }}). `daymark status` names them.
          finding: bookmark-lost
          remedy: >-
            Start the consumer, so that it learns of the loss. If it reports that and does not begin again by itself, run
            `daymark bookmark recover NAME`. If it is gone for good, run
            `daymark bookmark delete NAME`.

      - alert: DaymarkSlowWatchers
        expr: etcd_debugging_mvcc_slow_watcher_total > 0 and on (job, instance) daymark_disk_writes_refused
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Watchers of {{ $labels.instance }} are behind ({{ $value }}).
          finding: slow-watchers
          remedy: >-
            Look for a client of that member that hangs or is overloaded; `daymark top` names it. Restart it, or let it
            watch fewer keys.

  # These rules count tenants, because only those that stand out have series of their own.
  - name: daymark-tenants
    rules:
      - alert: DaymarkTenantQuotaNearlyReached
        expr: max by (job) (daymark_tenants_near_quota) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Tenants of {{ $labels.job }} are near their quota ({{ $value }}). `daymark status` names them.
          finding: tenant-quota-near
          remedy: >-
            Run `daymark compact --tenant NAME`. If that frees too little, run `daymark tenant update NAME --quota-bytes
            BYTES`. While a mistake is still to be undone, raise the quota and do not compact.

      - alert: DaymarkTenantQuotaReached
        expr: max by (job) (daymark_tenants_at_quota) > 0
        labels:
          severity: warning
        annotations:
          summary: Tenants of {{ $labels.job }} have reached their quota ({{ $value }}). `daymark status` names them.
          finding: tenant-quota-reached
          remedy: >-
            Run `daymark compact --tenant NAME`, then `daymark alarm disarm --tenant NAME`. If that frees too little,
            run `daymark tenant update NAME --quota-bytes BYTES`.
            While a mistake is still to be undone, raise the quota and do not compact.

      - alert: DaymarkTenantDataCorrupt
        expr: max by (job) (daymark_tenants_corrupt) > 0
        labels:
          severity: critical
        annotations:
          summary: The data of a tenant of {{ $labels.job }} differs between members. The tenant refuses writes.
          finding: tenant-corrupt
          remedy: >-
            Find the damaged member with `daymark alarm list --tenant NAME`.
            If its ID is 0, no majority agrees, so delete nothing yet.
            Otherwise stop that member and run `daymark alarm disarm --tenant NAME`.
            Then run `daymark member remove ID`,
            delete the data directory of that member, and add it again with `daymark member add`.

      - alert: DaymarkTenantBookmarkLost
        expr: min by (job) (daymark_tenants_lost_bookmarks) > 0
        labels:
          severity: warning
        annotations:
          summary: Consumers in tenants of {{ $labels.job }} have lost their events.
          finding: tenant-bookmark-lost
          remedy: >-
            `daymark status` as root names them. Start each consumer, so that it learns of the loss.

      - alert: DaymarkTenantFillStuck
        expr: max by (job) (daymark_tenants_oldest_fill_seconds) >= 3600
        labels:
          severity: warning
        annotations:
          summary: A tenant of {{ $labels.job }} has been filling for {{ $value | humanizeDuration }}.
          finding: tenant-fill-stuck
          remedy: >-
            Repeat the command that has stopped, or delete the unfinished tenant. `daymark tenant list` shows it.

  - name: daymark-proxies
    rules:
      - alert: DaymarkProxyDown
        expr: up == 0 and on (job, instance) last_over_time(daymark_proxy_directory_up[1d])
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: Prometheus cannot reach the proxy {{ $labels.instance }}.
          remedy: Start it. It listens only once it has read the fleet directory; its log says what it waits for.

      - alert: DaymarkProxyWithoutDirectory
        expr: daymark_proxy_directory_up == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The proxy {{ $labels.instance }} serves by its last routes, and learns of no new tenant or move.
          remedy: Run `daymark status` at the fleet directory. If that is healthy, the proxy's log says what fails.

      - alert: DaymarkProxySwitchUnsettled
        expr: min by (job) (daymark_proxy_unsettled_switches) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A move or split in {{ $labels.job }} has switched, and its command has not told the fleet directory.
          remedy: '`daymark fleet status` names the tenant. Run `daymark fleet settle` for it.'

      - alert: DaymarkProxyLinksDown
        expr: daymark_proxy_links_down > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The proxy {{ $labels.instance }} cannot use some members of the cell {{ $labels.cell }}.
          remedy: >-
            Run `daymark status --cell CELL`. If that is healthy, the proxy's log names the member and the cause. After
            a change of members, give the new addresses to `daymark fleet add-cell`.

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
          finding: backup-stale
          remedy: Start `daymark backup run` for this cluster, or read in its log why it fails.
