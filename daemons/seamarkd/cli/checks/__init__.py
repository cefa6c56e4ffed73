"""``seamark doctor``: ``doctor`` prints each ``check`` of the ``host``, the ``network`` and the ``database``.

``config_mismatch`` compares running daemons with the configuration, and ``suite_access`` says who can run programs
through a suite. ``seamark up`` uses them, too. No check changes anything.
"""
