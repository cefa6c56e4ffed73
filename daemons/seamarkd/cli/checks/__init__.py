"""The read-only diagnostics of ``seamark doctor``.

``doctor`` prints each ``check`` of the ``host``, the ``network`` and the ``database``. ``config_mismatch`` compares
running daemons with the configuration, and ``suite_access`` reports who can run programs on the cluster. ``seamark up``
uses these checks too.
"""
