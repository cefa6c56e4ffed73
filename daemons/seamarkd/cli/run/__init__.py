"""``seamark run``: ``command`` makes a job of the command line, and ``follower`` submits it and follows it to its end.

The command line: ``torchrun_options``, ``workers`` (their number and environment), ``unfinished_run`` (the run to
continue). While the job runs: ``job_signals``, ``shard_progress``, ``restart_warning``, and ``nonblocking_output``, so
that a failing terminal never ends training. What the ranks write: ``rank_logs`` reads it, ``shown_ranks`` selects it,
and ``rank_output`` prints it. ``preemption`` ends a standalone job at a notice.
"""
