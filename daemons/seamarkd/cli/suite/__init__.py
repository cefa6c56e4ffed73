"""Commands for the daemons of this host: ``up``, ``down``, ``restart``, ``leave`` and ``restore``.

``supervisor`` talks to supervisord, ``programs`` has what the commands share, and ``file_conflicts`` keeps supervisord
from overwriting other files. ``installation`` saves the settings and the ``systemd`` unit, as ``written_files``.
"""
