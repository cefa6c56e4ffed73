"""``seamark run``: ``command`` builds a job from the command line, and ``follower`` submits and monitors it.

The command line is read by ``options``, ``torchrun_options``, ``runtime_file``, ``launchers``, ``workers`` (their
number and environment) and ``unfinished_run`` (the run to resume). ``job_cluster`` and ``joined_follower`` join the
commands of several hosts, and ``history_copy`` keeps the history for a new master. ``earlier_states`` reads the
checkpoint directory before the script starts, with the help of ``earlier_runs``. While the job runs, ``progress``,
``shard_progress`` and ``restart_warning`` choose what to print, ``job_signals`` and ``preemption`` stop it, and
``job_recorder`` keeps its history with ``history_writer``.
``shown_ranks`` selects the ranks' output and ``rank_output`` prints it.
``nonblocking_output`` keeps a failing terminal from ending the job. ``next_command`` builds the commands that the
closing lines suggest. ``help_texts`` has the two pages of help. ``resume`` is ``seamark resume``.
"""
