"""The coordinator's database, its backups and its copies. It imports ``model`` and ``shards``, never ``handlers``.

Both databases: ``store`` is what the shell uses, ``reader`` has the queries, ``changes`` says what a commit writes, and
``account_table`` limits and pages the accounts. PostgreSQL's own part is in ``postgres``.
``migrations`` brings the data of earlier releases into today's form.

SQLite: ``sqlite`` opens the file, ``sqlite_changes`` writes to it, and ``schema`` has its tables. ``database_file``
tells Seamark's files from others, and ``environment_cleanup`` erases the environments of ended jobs.
``standalone_database`` lets a standalone job start on a full disk.

Backups of the SQLite file: ``backups`` makes and restores them, when ``backup_schedule`` says. ``head_copies`` copies
them to another disk, ``head_restore`` makes another host the head from such a copy, and ``former_head`` keeps the old
head from starting again.

Copies of one job (``seamark run --books``): ``job_copies`` has the files, and ``job_copier`` writes them after changes.

``run_histories`` updates the history of a run, beside its checkpoints, for a job that no command follows.
"""
