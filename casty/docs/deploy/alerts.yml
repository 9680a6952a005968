# Alert rules for Prometheus. They expect one job named "casty" for the nodes.
# `tools/dev deploy-check --write` copies the texts to ../operations/alerts.md.

groups:
  - name: casty
    rules:
      - alert: CastyNoLeader
        expr: casty_raft_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader"
          reason: >-
            An election takes a few seconds. This node is cut off, or a majority of the voters is down. In the
            second case the cluster accepts no commands.
          remedy: Run `casty status`. Start the nodes that do not answer, or repair the network between them.

      - alert: CastyNodeDown
        expr: up{job="casty"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          reason: One voter fewer may fail. A node that does not answer also raises none of the other alerts.
          remedy: >-
            Read its log, and start it again. If its machine is lost, put a new node in its place with
            `casty members replace`.

      - alert: CastyApplyBlocked
        expr: casty_node_apply_blocked == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot apply commands"
          reason: The node stores the log, but lacks a callback for it. So the state of its apply callback is old.
          remedy: >-
            `casty status` names the cause. Often the node runs another version of your program than the others.

      - alert: CastyStoreUnreadable
        expr: casty_store_unreadable > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot read all replicated actors"
          reason: Its code does not fit some stored data. Messages for these actors fail or wait while it leads.
          remedy: >-
            Stop the deploy. `casty status` names the class and an example.

      - alert: CastyLeaderChanges
        expr: increase(casty_raft_leader_changes_total[15m]) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees frequent changes of the leader"
          reason: Commands wait during each election. Heartbeats arrive late, or nodes restart again and again.
          remedy: >-
            Look at `casty_loop_lag_seconds` for code that blocks the event loop, and at the limits of the CPU.
            On a slow network, raise `--election-timeout`.

      - alert: CastyFollowerLags
        expr: casty_raft_peer_lag_entries > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} lacks {{ $value }} entries of the log"
          reason: The follower does not help to commit. If another voter fails, commands wait until it has caught up.
          remedy: >-
            Check its disk and its network. A new member needs no help while its lag in `casty status` falls.

      - alert: CastyApplyLags
        expr: casty_raft_commit_index - casty_raft_applied_index > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not applied {{ $value }} committed entries"
          reason: The node has the log, but applies it slowly or not at all. Its read barriers and snapshots wait.
          remedy: Check what the apply callback waits for, and whether the node has enough CPU time.

      - alert: CastySlowFsync
        # The second part finds a write that never ends, because the histogram counts only finished ones.
        expr: >-
          histogram_quantile(0.99, rate(casty_fsync_duration_seconds_bucket[5m])) > 0.5
          or casty_fsync_pending_seconds > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow"
          reason: Each command waits until a majority of the disks has stored it.
          remedy: >-
            Give the node a faster disk, or one that it does not share. If it leads, run `casty transfer-leadership` first.

      - alert: CastyDiskLow
        expr: casty_disk_low == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          reason: The free space is near the reserve, which the node keeps for its next snapshot.
          remedy: >-
            Enlarge the disk, or delete other files on it. Never delete files in the data directory. If
            `casty_log_size_bytes` is large, lower `--snapshot-every`.

      - alert: CastyDiskFull
        expr: casty_disk_free_bytes < casty_disk_reserve_bytes
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is below its reserve"
          reason: If that is so on a majority of the voters, all that adds data fails with `DiskFullError`.
          remedy: >-
            Enlarge the disk, delete other files on it, or let replicated actors delete data. The cluster then resumes
            by itself.

      - alert: CastyStoreNearLimit
        expr: casty_store_size_bytes >= 0.8 * casty_store_limit_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The store of {{ $labels.instance }} is near its limit of memory"
          reason: At the limit of any member, all that adds data fails with `StoreFullError`.
          remedy: Let replicated actors delete data, or give the node more memory and raise `--max-store-size`.

      - alert: CastySnapshotsFail
        expr: increase(casty_snapshot_failures_total[1h]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A snapshot has failed on {{ $labels.instance }}"
          reason: Without snapshots the log grows until the disk is full.
          remedy: The log of the node and `casty status` show the error. Remove its cause; the node tries again.

      - alert: CastyClockSkew
        expr: abs(casty_clock_skew_seconds) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong"
          reason: If a majority of the clocks is wrong, the time of the log is wrong, and so are its timers.
          remedy: Check the time service of that machine.

      - alert: CastyCertificateExpires
        expr: casty_certificate_warning_timestamp_seconds < time()
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires soon"
          reason: The other nodes refuse an expired certificate. Certificates from one day all expire on one day.
          remedy: Make a new one with `casty certificates`, and replace the files. The node needs no restart.

      - alert: CastyOutboxStuck
        expr: casty_outbox_age_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A message in the outbox of {{ $labels.instance }} is not delivered"
          reason: >-
            No member can read the message or its receiver, or the disks are full. Later messages from the same
            sender to that receiver wait, too.
          remedy: >-
            `casty actors outbox` shows the message and the error. Deploy a version that can read it, or drop it.

      - alert: CastyTimerOverdue
        expr: casty_timer_overdue_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A timer on {{ $labels.instance }} is overdue"
          reason: >-
            No member can read the timer or its actor, or the disks are full, or timers are due faster than the
            leader runs them.
          remedy: >-
            `casty actors outbox` shows a timer that cannot run, and the error. Deploy a version that can read it,
            or drop it. If it shows none, `casty actors top` names the busiest actors.

      - alert: CastyPaused
        expr: casty_paused > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The replicated actors {{ $labels.name }} are paused"
          reason: An operator or a restore holds their timers, sent messages and jobs. That work raises no other alert.
          remedy: >-
            `casty status` shows the command that ends the pause.

      - alert: CastyDeadLetters
        expr: casty_outbox_dead_letters > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The outbox of {{ $labels.instance }} has dead letters"
          reason: >-
            A replicated actor has raised an error for a message or a timer, or a job has failed and its actor was
            not told. That work is not done.
          remedy: >-
            `casty actors outbox` shows the error. Remove its cause. Then use `--retry ID`, or `--drop ID`.

      - alert: CastyJobsUnattended
        expr: casty_job_unattended_seconds > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No worker takes the jobs {{ $labels.job_class }}"
          reason: Jobs of this class wait, and no attempt runs. A backlog that workers work on does not raise this.
          remedy: Start a worker for the class. If one runs, read its log, or restart it.

      - alert: CastyJobKeepsFailing
        expr: casty_job_failing_seconds > 900
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A job {{ $labels.job_class }} still fails after 15 minutes"
          reason: Its handler raises an error or takes too long, or the workers cannot read the job.
          remedy: >-
            `casty actors jobs CLASS` shows the error. Remove its cause, or give the job up with `--cancel ID`.

      - alert: CastyOverloaded
        expr: rate(casty_refusals_total{reason="shed"}[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is shedding load"
          reason: >-
            Messages or queries keep arriving faster than this member can run them, so some callers get
            `OverloadedError`. A short burst does not trigger this alert.
          remedy: >-
            Find the busiest actors with `casty actors top`. Move slow work from `receive` into jobs, and make sure
            that clients retry with backoff.
