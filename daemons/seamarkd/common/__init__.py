"""Terms and pure rules that several daemons and commands share. Nothing here has a socket.

They concern jobs (``jobs``), failures (``detectors``, ``failure_patterns``, ``worker_exits``), time (``host_clock``,
``timeline``), events (``event_cursor``), numbers in sentences (``counts``) and what each core returns (``effects``).
"""
