"""Generates training scripts, runs them with ``--auto-resume`` and failures, and compares them with plain Python.

``choices`` turns a seed into a recipe, and ``script`` turns that into a program. ``runners`` start it, ``trial`` judges
the result and reduces a failing recipe, and ``rollbacks`` measures the repeated steps.
``scripts/test-recipes.sh`` is the command.
"""
