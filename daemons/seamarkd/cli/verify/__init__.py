"""Implements ``seamark verify``, which tests whether a script resumes correctly after a failure.

``command`` plans ``runs`` with and without kills, each in a ``scratch`` copy of the user's directories, and ``report``
evaluates the results. The code that runs inside the ranks is in ``seamark._verifying``.
"""
