"""The coordinator, which places jobs on nodes, counts restarts, assigns shards, and persists this in a database.

``main`` starts the ``shell``, which has the sockets, timers and commits. ``core`` passes each message to a handler, and
returns effects. Each package below may import those after it, but handlers and storage never import each other.

    handlers    change the state after a message, and return effects
    storage     SQLite and PostgreSQL, with backups and copies
    model       the state of jobs and nodes, and the pure rules about them
    shards      the ledger of shards and the rules for retries; it knows no job
"""
