"""The agent of a node: starts and watches workers, and replaces a dead one at once.

``main`` starts the ``shell``, which joins the packages below. ``companion`` is the local agent of a single process in a
job without daemons.

    rules      what the agent decides; pure
    actions    what it does with processes and sockets
    host       the files, logs and processors of its host
    keeper     the parent process of a job's workers, which runs in the job's interpreter
"""
