"""The ways in which a rank is asked to stop.

``preemption`` handles SIGTERM, and ``script_handlers`` watches the script's own handlers. ``interrupt`` ends a wrapped
function, and ``fence`` keeps the results of its aborted collectives from being saved. ``drill_stage`` follows a drill.
"""
