# Alert rules for Seamark. They expect the job names of prometheus.yml in this directory.
# docs/operate/monitoring.md explains them.
groups:
  - name: seamark
    rules:
      - alert: SeamarkHostLost
        expr: seamark_node_problem_timestamp_seconds{state="lost"} > 0
        labels:
          severity: critical
        annotations:
          summary: "Host {{ $labels.node }} is lost."
          runbook: >-
            Check its power and network, and run seamark up there. If it will not come back, run
            seamark forget {{ $labels.node }}.

      - alert: SeamarkHostUnhealthy
        expr: seamark_node_problem_timestamp_seconds{state="unhealthy"} > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A health check of host {{ $labels.node }} fails, so it gets no more jobs."
          runbook: "seamark status names the check. Repair the GPU or disk; the host then takes jobs again by itself."

      - alert: SeamarkHostQuarantined
        expr: seamark_node_quarantine_info == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Host {{ $labels.node }} is in quarantine: {{ $labels.evidence }}"
          runbook: "Test or repair its hardware. Then run seamark undrain {{ $labels.node }}."

      - alert: SeamarkNoLeader
        expr: >-
          max by (job) (seamark_leader) == 0
          or absent(seamark_leader{job="seamark-lighthouse"})
          or absent(seamark_leader{job="seamark-coordinator"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No {{ $labels.job }} leads. Training goes on, but no failure is recovered."
          runbook: "Run seamark status on the head, and read the daemon's log. With several heads, check their PostgreSQL."

      - alert: SeamarkDaemonDown
        expr: up{job=~"seamark-.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} at {{ $labels.instance }} does not answer."
          runbook: "Run seamark status and seamark up on that host. If all daemons run, check the address of the metrics."

      - alert: SeamarkNetworkSuspect
        expr: seamark_network_suspect == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Many hosts are silent at once, so none is declared lost."
          runbook: "Check the network of the head first, then the switches. Jobs go on when the hosts are heard again."

      - alert: SeamarkRanksMissing
        expr: seamark_job_running_ranks < seamark_job_wanted_ranks
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Job {{ $labels.job_name }} has lacked ranks for 5 minutes."
          runbook: "seamark status says what the job waits for. Usually it needs another host: run seamark up on one."

      - alert: SeamarkJobWaits
        expr: seamark_job_waiting_seconds > 120
        labels:
          severity: warning
        annotations:
          summary: "The ranks of job {{ $labels.job_name }} have waited for each other for 2 minutes."
          runbook: "Run seamark status and seamark why {{ $labels.job_name }}. They name the rank that is missing."

      - alert: SeamarkJobStandsStill
        expr: seamark_job_still_seconds > 300
        labels:
          severity: warning
        annotations:
          summary: "Job {{ $labels.job_name }} has made no step for 5 minutes."
          runbook: "seamark logs {{ $labels.job_name }} shows what its ranks do. They still work, or they would count as hanging."

      - alert: SeamarkProtectionDropped
        expr: seamark_job_protection_dropped == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A failure would cost job {{ $labels.job_name }} more steps than it should."
          runbook: "seamark status says whether its snapshots, their copies or its saves have stopped, and why."

      - alert: SeamarkResumeDiffers
        expr: increase(seamark_resume_checks_total{outcome="differs"}[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A resumed run has differed from its first pass in the last hour."
          runbook: "seamark report names the job. seamark why JOB has the first step that differs, and the suspects."

      - alert: SeamarkJobFailed
        expr: increase(seamark_ended_jobs_total{outcome="failed"}[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A job has failed in the last 10 minutes."
          runbook: "seamark status lists the failed jobs with their reason. seamark logs JOB --failed has the tracebacks."

      - alert: SeamarkManyFaults
        expr: sum without (cause) (increase(seamark_faults_total[1h])) > 20
        labels:
          severity: warning
        annotations:
          summary: "There were more than 20 failures within an hour."
          runbook: "seamark status shows the failures of each node. Run seamark drain on a node that has most of them."

      - alert: SeamarkSlowRecovery
        expr: increase(seamark_recovery_seconds_sum[1h]) / increase(seamark_recovery_seconds_count[1h]) > 180
        labels:
          severity: warning
        annotations:
          summary: "Recoveries take {{ $value | humanizeDuration }} on average."
          runbook: "seamark why JOB shows which phase of the restart takes the time."

      - alert: SeamarkShardsQuarantined
        expr: seamark_shards{state=~"quarantined|failed"} > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} shards are {{ $labels.state }}, and have no result."
          runbook: "seamark why JOB names the shards and the reason. Repair their inputs, and run the job again."

      - alert: SeamarkQueueStuck
        expr: seamark_oldest_pending_job_seconds > 3600
        labels:
          severity: info
        annotations:
          summary: "A job has waited for free slots for more than an hour."
          runbook: "seamark status says what it waits for. Add hosts, or run seamark cancel for a job that can never start."

      - alert: SeamarkDatabaseFails
        expr: seamark_database_writable == 0 or increase(seamark_database_errors_total[5m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The coordinator can't write to its database, and accepts no new jobs."
          runbook: "seamark status has the reason. Free some disk space, or start the PostgreSQL server."

      - alert: SeamarkLighthouseLate
        expr: seamark_timer_lateness_seconds > 0.5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The lighthouse is late by {{ $value | humanizeDuration }}, so it notices failures late."
          runbook: "Look for programs that keep the head's processors busy, and move them to another host."

      - alert: SeamarkDiskFull
        expr: seamark_agent_disk_free_bytes / seamark_agent_disk_size_bytes < 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of the {{ $labels.directory }} directory at {{ $labels.instance }} is almost full."
          runbook: "Delete logs of ended jobs, or lower log.worker_max_bytes and log.worker_generations."
