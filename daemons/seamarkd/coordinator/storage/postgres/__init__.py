"""The coordinator's PostgreSQL backend, shared by several head nodes of which one leads at a time.

``database`` is the ``Store``, and ``changes`` turns its changes into statements. ``connection`` sends them, and checks
the leader's lease in each transaction. ``schema`` has the tables. ``reader`` serves commands, which have no lease, and
``from_sqlite`` imports the file of a cluster with one head.
"""
