"""A worker's interface to its agent: progress reports, warnings, hangs, interrupts, SIGTERM and host memory.

Communication with the agent: ``agent_client``, ``session``, ``notices``, ``call``, ``running_calls`` and
``unwrapped_loops``.

Progress and failure detection: ``progress``, ``progress_signs``, ``steps``, ``updates``, ``compute_time``,
``timeouts``, ``calculated_timeouts``, ``canaries`` and ``hangs``.

Handling of errors and signals: ``interrupt``, ``fence``, ``frameworks``, ``error_report``, ``outage_report``,
``training_errors``, ``likely_variables``, ``hook_errors``, ``preemption``,
``user_stops``, ``drill_stage`` and ``script_handlers``.

Snapshot memory and limits: ``host_memory`` and ``state_settings``.

Ranks that another launcher starts: ``launched`` and ``rank_sets``.
"""

import seamark._base  # noqa: F401 - it has to come first, for the reason in legacy_modules.py
