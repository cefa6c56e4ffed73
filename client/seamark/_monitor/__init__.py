"""The implementation of ``seamark.autorestart``: a monitor that forks a training process and restarts it.

``monitor`` supervises one rank, with restart delays from ``backoff``. ``launch`` and ``slurm`` read the rank and the
job's addresses from the environment. ``processes`` runs the service processes, ``writer`` runs the emergency checkpoint
writer, and ``own_code`` pins a copy of Seamark and tracks the user's source files.

These modules run before torch is imported, so they use only the standard library and load quickly.
"""
