"""Definitions and pure rules shared by several daemons and commands. This package uses no sockets.

The modules cover jobs (``jobs``), failures (``detectors``, ``failure_patterns``, ``worker_exits``), time
(``host_clock``, ``host_timeout``, ``timeline``), events (``event_cursor``), texts (``counts``, ``rank_notes``),
and the return values of each daemon's core (``effects``).
"""
