"""Compares public trainings under ``--auto-resume`` with their undisturbed runs, for ``test-frameworks.sh``."""
