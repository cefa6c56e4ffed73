"""Host resources that the agent manages and checks: files, logs, health and CPUs.

``state_directory`` stores records for the next agent process, and ``leftovers`` finds processes that have no record.
``directory_watch`` detects unresponsive directories. ``availability`` decides whether the node accepts workers, taking
``xids`` into account. ``binding`` and ``gpus`` determine a rank's CPUs and GPUs. ``preemption_notice`` detects that the
host is being preempted, using ``metadata_services`` in a cloud. ``log_spool`` keeps the output of a standalone job
in memory until its log files take it. ``log_backlog`` and ``log_readers`` keep what the terminal has yet to print.
"""
