"""All metrics of the daemons: name, type, help text and labels. docs/operate/monitoring.md says how to use them.

The number of series is limited. There is none for a rank, and at most ``JOBS_SHOWN`` jobs and ``NODES_SHOWN`` nodes
have series of their own. All other series have labels with a fixed set of values.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

JOBS_SHOWN = 100
"""Maximum number of running jobs with their own time series. The earliest submitted jobs are chosen."""
NODES_SHOWN = 100
"""Maximum number of nodes with a problem that get their own time series."""
REASONS_SHOWN = 30
"""Maximum number of rejection reasons to export. The most frequent reasons are chosen."""


class Metric(Struct, frozen=True):
    """One metric. The name of a counter ends with ``_total``."""

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: tuple[str, ...] = ()


def _gauge(name: str, help: str, *labels: str) -> Metric:
    return Metric(name, "gauge", help, labels)


def _counter(name: str, help: str, *labels: str) -> Metric:
    return Metric(name, "counter", f"{help} since the daemon's start.", labels)


DAEMON = (
    _gauge("seamark_build_info", "Always 1. The label has the release of the daemon.", "release"),
    _gauge(
        "seamark_leader",
        "1 for a lighthouse or coordinator that leads, 0 for a standby. Only the leader exports the role's metrics.",
    ),
    _gauge("seamark_loop_delay_seconds", "Time that this scrape waited for the daemon's event loop."),
)
"""The metrics common to all daemons, except that agents do not export ``seamark_leader``."""

REJECTED = _counter("seamark_rejected_messages_total", "Messages and connections that were rejected", "reason")

LIGHTHOUSE = (
    _gauge("seamark_heartbeat_nodes", "Nodes by their heartbeat: on_time or overdue.", "heartbeat"),
    _gauge("seamark_heartbeat_interval_seconds", "Time between two heartbeats of a node in a cluster of this size."),
    _gauge("seamark_heartbeat_age_seconds", "Age of the latest heartbeat of the node that was silent longest."),
    _gauge("seamark_timer_lateness_seconds", "Greatest delay of the lighthouse's timer in the last 10 to 20 seconds."),
    _gauge(
        "seamark_network_suspect", "1 if so many nodes are silent at once that the lighthouse suspects its own network."
    ),
    _gauge("seamark_waiting_jobs", "Jobs whose ranks wait for a quorum."),
    REJECTED,
)

COORDINATOR = (
    _gauge("seamark_nodes", "Nodes by state: up, draining, drained, unhealthy, quarantined, lost or left.", "state"),
    _gauge(
        "seamark_node_problem_timestamp_seconds",
        f"Unix time at which a node became lost, unhealthy or quarantined. At most {NODES_SHOWN} nodes.",
        "node",
        "state",
    ),
    _gauge(
        "seamark_node_quarantine_info",
        f"Always 1. The labels give a quarantined node and the reason. At most {NODES_SHOWN} nodes.",
        "node",
        "evidence",
    ),
    _gauge("seamark_slots", "Worker slots on all nodes that send heartbeats."),
    _gauge("seamark_used_slots", "Worker slots in use by jobs."),
    _gauge("seamark_jobs", "Jobs that have not ended, by state. Those in the queue are pending.", "state"),
    _gauge("seamark_oldest_pending_job_seconds", "Time for which the oldest job in the queue has waited."),
    _counter("seamark_ended_jobs_total", "Jobs that have ended, by outcome,", "outcome"),
    _gauge("seamark_wanted_ranks", "Ranks that the running jobs ask for."),
    _gauge("seamark_running_ranks", "Ranks of running jobs whose process is alive."),
    _counter(
        "seamark_restarts_total", "Restarts of jobs, in the same processes (function) or of all processes,", "scope"
    ),
    _counter("seamark_incidents_total", "Failures and planned restarts by what has followed them. Counted", "outcome"),
    _counter("seamark_faults_total", "Failures by cause. One failure can stop many ranks. Counted", "cause"),
    Metric(
        "seamark_recovery_seconds",
        "histogram",
        "Time from the last step before a failure, or else from the failure, until the ranks' next step is done.",
    ),
    _counter("seamark_repeated_steps_total", "Finished steps that were computed again after failures"),
    _counter(
        "seamark_resume_checks_total",
        "Checks of resumes, by outcome (identical, close, equivalent, incomplete, differs, fell_back or not_checked),",
        "outcome",
    ),
    _gauge("seamark_shards", "Shards of the running jobs by state.", "state"),
    _gauge("seamark_database_writable", "1 if the database can be written, 0 if no new job is accepted."),
    _counter("seamark_database_errors_total", "Transactions of the database that failed"),
    Metric("seamark_database_commit_seconds", "histogram", "Time of each transaction of the database."),
    _gauge("seamark_job_wanted_ranks", f"Ranks that a job asks for. At most {JOBS_SHOWN} jobs.", "job_name"),
    _gauge("seamark_job_running_ranks", "Ranks of a job whose process is alive.", "job_name"),
    _gauge("seamark_job_step", "The latest step that a rank of the job has reported.", "job_name"),
    _gauge("seamark_job_still_seconds", "Time since the job's last step if that is unusually long, or 0.", "job_name"),
    _gauge(
        "seamark_job_kept_step",
        "The latest saved step, by storage tier: memory, other host or disk.",
        "job_name",
        "place",
    ),
    _gauge(
        "seamark_job_kept_step_age_seconds",
        "Time since the latest saved step reached this storage tier.",
        "job_name",
        "place",
    ),
    _gauge("seamark_job_snapshot_seconds", "Time that a snapshot adds to a training step.", "job_name"),
    _gauge("seamark_job_snapshot_ratio", "Share of the job's time that snapshots take.", "job_name"),
    _gauge("seamark_job_spare_warm", "1 if a free node has imported the job's modules.", "job_name"),
    _gauge("seamark_job_protection_dropped", "1 if snapshots or saves have stopped, or lack memory.", "job_name"),
    _gauge("seamark_job_resume_differs", "1 if any resume of the job has differed from its first pass.", "job_name"),
    _gauge("seamark_job_waiting_seconds", "Time for which ranks of the job have waited for a quorum.", "job_name"),
    REJECTED,
)

AGENT = (
    _gauge("seamark_agent_slots", "Worker slots on this node."),
    _gauge("seamark_agent_workers", "Worker processes running on this node."),
    _gauge(
        "seamark_agent_workers_resident_memory_bytes",
        "Resident memory of all workers. Shared memory is counted once per worker.",
    ),
    _gauge("seamark_agent_draining", "1 if this node is draining."),
    _gauge("seamark_agent_unhealthy", "1 if a health check of this node fails."),
    _gauge("seamark_agent_disk_free_bytes", "Free space on the disk of the directory: log or state.", "directory"),
    _gauge("seamark_agent_disk_size_bytes", "Size of the disk of the directory: log or state.", "directory"),
)

BY_ROLE = {"lighthouse": DAEMON + LIGHTHOUSE, "coordinator": DAEMON + COORDINATOR, "agent": DAEMON + AGENT}
"""The metrics of each daemon."""
