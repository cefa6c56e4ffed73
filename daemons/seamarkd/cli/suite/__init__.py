"""Commands that manage this host's daemons: ``up``, ``down``, ``restart``, ``leave`` and ``restore``.

``supervisor`` talks to supervisord, ``programs`` contains code shared by the commands, and ``file_conflicts`` prevents
supervisord from overwriting unrelated files. ``installation`` saves the settings and the ``systemd`` unit through
``written_files``.
"""
