"""The ``seamark`` command. ``main`` imports only the sub-command in use, so that each starts quickly.

    verify     seamark verify: runs a script with and without kills, and compares the results
    run        seamark run: makes a job of the command line, submits it and follows it
    show       commands that only read: status, why, events, logs, report, manifest
    suite      commands for the daemons of this host: up, down, restart, leave, restore
    checks     seamark doctor, and the checks that seamark up shares with it

A package may import those below it, but ``run`` and ``show`` never import each other. ``control`` has cancel, fail,
drain, undrain and forget, ``keys`` has seamark keys, and ``checkpoints`` has seamark checkpoints. Several commands
share ``options``, ``rank_logs`` (follows the logs of all hosts), ``job_history`` (stores the history of a run's jobs)
and ``records`` (reads the database if no coordinator answers). ``help_pages`` makes ``--help`` and ``--help-all``, and
``terminal`` says whether a status line can be drawn.
"""
