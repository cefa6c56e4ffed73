# Which alerts fire on which values: promtool test rules tests/conformance/alert_rules.yml
rule_files:
  - ../../conf/prometheus/seamark-alerts.yml
evaluation_interval: 1m
tests:
  - name: nothing fires on a healthy suite
    interval: 1m
    input_series:
      - series: up{job="seamark-lighthouse", instance="a"}
        values: 1+0x60
      - series: seamark_leader{job="seamark-lighthouse", instance="a"}
        values: 1+0x60
      - series: seamark_leader{job="seamark-lighthouse", instance="standby"}
        values: 0+0x60
      - series: seamark_leader{job="seamark-coordinator", instance="a"}
        values: 1+0x60
      - series: seamark_nodes{job="seamark-coordinator", state="lost"}
        values: 0+0x60
      - series: seamark_network_suspect{job="seamark-lighthouse"}
        values: 0+0x60
      - series: seamark_job_wanted_ranks{job="seamark-coordinator", job_name="train"}
        values: 8+0x60
      - series: seamark_job_running_ranks{job="seamark-coordinator", job_name="train"}
        values: 8 8 7 7 8+0x56
      - series: seamark_job_waiting_seconds{job="seamark-coordinator", job_name="train"}
        values: 0 0 30 60 0+0x56
      - series: seamark_ended_jobs_total{job="seamark-coordinator", outcome="failed"}
        values: 3+0x60
      - series: seamark_faults_total{job="seamark-coordinator", cause="signal"}
        values: 0 0 1+0x58
      - series: seamark_recovery_seconds_sum{job="seamark-coordinator"}
        values: 0 0 0.2+0x58
      - series: seamark_recovery_seconds_count{job="seamark-coordinator"}
        values: 0 0 1+0x58
      - series: seamark_shards{job="seamark-coordinator", state="failed"}
        values: 0+0x60
      - series: seamark_oldest_pending_job_seconds{job="seamark-coordinator"}
        values: 0+60x59
      - series: seamark_database_writable{job="seamark-coordinator"}
        values: 1+0x60
      - series: seamark_database_errors_total{job="seamark-coordinator"}
        values: 0+0x60
      - series: seamark_timer_lateness_seconds{job="seamark-lighthouse"}
        values: 0.002+0x60
      - series: seamark_agent_disk_free_bytes{job="seamark-agent", directory="log"}
        values: 50+0x60
      - series: seamark_agent_disk_size_bytes{job="seamark-agent", directory="log"}
        values: 100+0x60
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 59m

  - name: a lost host fires at once, with its name
    interval: 1m
    input_series:
      - series: seamark_node_problem_timestamp_seconds{job="seamark-coordinator", node="gpu-07", state="lost"}
        values: _ _ 1700000000+0x10
    alert_rule_test:
      - eval_time: 1m
        alertname: SeamarkHostLost
      - eval_time: 2m
        alertname: SeamarkHostLost
        exp_alerts:
          - exp_labels:
              severity: critical
              job: seamark-coordinator
              node: gpu-07
              state: lost
            exp_annotations:
              summary: Host gpu-07 is lost.
              runbook: >-
                Check its power and network, and run seamark up there. If it will not come back, run
                seamark forget gpu-07.

  - name: every other alert fires
    interval: 1m
    input_series:
      - series: up{job="seamark-agent", instance="b"}
        values: 0+0x60
      - series: seamark_leader{job="seamark-lighthouse", instance="a"}
        values: 0+0x60
      - series: seamark_node_problem_timestamp_seconds{job="seamark-coordinator", node="gpu-08", state="unhealthy"}
        values: 1700000000+0x60
      - series: seamark_network_suspect{job="seamark-lighthouse"}
        values: 1+0x60
      - series: seamark_job_wanted_ranks{job="seamark-coordinator", job_name="train"}
        values: 8+0x60
      - series: seamark_job_running_ranks{job="seamark-coordinator", job_name="train"}
        values: 7+0x60
      - series: seamark_job_waiting_seconds{job="seamark-coordinator", job_name="train"}
        values: 0+60x60
      - series: seamark_job_still_seconds{job="seamark-coordinator", job_name="train"}
        values: 0+60x60
      - series: seamark_job_protection_dropped{job="seamark-coordinator", job_name="train"}
        values: 1+0x60
      - series: seamark_ended_jobs_total{job="seamark-coordinator", outcome="failed"}
        values: 0+0x55 1+0x5
      - series: seamark_resume_checks_total{job="seamark-coordinator", outcome="differs"}
        values: 0+0x55 1+0x5
      - series: seamark_faults_total{job="seamark-coordinator", cause="signal"}
        values: 0+1x60
      - series: seamark_recovery_seconds_sum{job="seamark-coordinator"}
        values: 0+200x60
      - series: seamark_recovery_seconds_count{job="seamark-coordinator"}
        values: 0+1x60
      - series: seamark_shards{job="seamark-coordinator", state="quarantined"}
        values: 2+0x60
      - series: seamark_node_quarantine_info{job="seamark-coordinator", node="gpu-09", evidence="Xid 79"}
        values: 1+0x60
      - series: seamark_oldest_pending_job_seconds{job="seamark-coordinator"}
        values: 3600+60x60
      - series: seamark_database_writable{job="seamark-coordinator"}
        values: 0+0x60
      - series: seamark_timer_lateness_seconds{job="seamark-lighthouse"}
        values: 0.7+0x60
      - series: seamark_agent_disk_free_bytes{job="seamark-agent", directory="log"}
        values: 4+0x60
      - series: seamark_agent_disk_size_bytes{job="seamark-agent", directory="log"}
        values: 100+0x60
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 59m
        exp_samples:
          - {labels: '{alertname="SeamarkHostUnhealthy"}', value: 1}
          - {labels: '{alertname="SeamarkHostQuarantined"}', value: 1}
          - {labels: '{alertname="SeamarkNoLeader"}', value: 2}
          - {labels: '{alertname="SeamarkDaemonDown"}', value: 1}
          - {labels: '{alertname="SeamarkNetworkSuspect"}', value: 1}
          - {labels: '{alertname="SeamarkRanksMissing"}', value: 1}
          - {labels: '{alertname="SeamarkJobWaits"}', value: 1}
          - {labels: '{alertname="SeamarkJobStandsStill"}', value: 1}
          - {labels: '{alertname="SeamarkProtectionDropped"}', value: 1}
          - {labels: '{alertname="SeamarkResumeDiffers"}', value: 1}
          - {labels: '{alertname="SeamarkJobFailed"}', value: 1}
          - {labels: '{alertname="SeamarkManyFaults"}', value: 1}
          - {labels: '{alertname="SeamarkSlowRecovery"}', value: 1}
          - {labels: '{alertname="SeamarkShardsQuarantined"}', value: 1}
          - {labels: '{alertname="SeamarkQueueStuck"}', value: 1}
          - {labels: '{alertname="SeamarkDatabaseFails"}', value: 1}
          - {labels: '{alertname="SeamarkLighthouseLate"}', value: 1}
          - {labels: '{alertname="SeamarkDiskFull"}', value: 1}
