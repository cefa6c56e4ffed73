"""The failures of a job: its ``incidents``, their causes (``interruptions``) and their ``outcomes``.

``policy`` says what a failure does to a job. ``restart_limits``, ``fault_causes``, ``outages`` and ``restore_errors``
say when restarts end. ``waits`` decides whether a job hangs, and ``hang_analysis`` on which rank. ``script_errors``
tells the script's faults from the host's. ``drill`` has the restart of ``--drill``.
"""
