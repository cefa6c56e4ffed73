"""The coordinator's state, and the pure rules about it.

The state is in ``cluster`` (all nodes and jobs), ``job``, ``incidents`` and ``accounts`` (for ``seamark report``). The
rules say what a failure does to a job (``policy``), when restarts end (``restart_limits``, ``fault_causes``,
``outages``, ``restore_errors``),
which node and GPU a rank gets (``placement``, ``gpus``) and when (``queue``), which nodes a job leaves
(``links``, ``quarantine``), which rank a hanging job waits for (``hang_analysis``), whether ranks run the same code
(``job_code``), and which host has a node's name (``name_claims``). ``spares`` says which nodes are kept warm, and
``pace`` which rank is slow. ``drill`` has the restart of ``--drill``, and ``checks`` the verdicts on resumes.
``succession`` gives a new master's job the history of its run.
``slot_index`` finds a job's slots. ``effects`` is what handlers return to the shell.
"""
