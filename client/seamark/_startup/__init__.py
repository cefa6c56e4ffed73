"""With ``--auto-resume`` or after an edit, this directory is in the ``PYTHONPATH`` of the programs of a worker."""
