"""Compares public trainings under ``--auto-resume`` with their undisturbed runs (``scripts/test-public.sh``)."""
