"""A job: ``job`` and its ``parts`` in memory, its ``record`` in the database, and its ``status`` for users.

``progress`` says how far it has come, and ``code`` whether its ranks run the same code. ``notes`` and ``results`` have
texts for its user. ``slot_index`` finds its slots. ``succession`` gives a new master's job the history of its run.
"""
