"""With ``--auto-resume``, this directory is in the ``PYTHONPATH`` of the programs that a worker starts."""
