"""The per-node agent, which starts and monitors workers and immediately replaces any that die.

``main`` starts the ``shell``, which connects the subpackages. ``companion`` is the local agent of a single process in a
job without daemons.

    rules      the agent's decisions, as pure logic
    actions    operations on processes and sockets
    host       the host's files, logs and CPUs
    keeper     the fork server: the parent of a job's workers, which runs in the job's interpreter
"""
