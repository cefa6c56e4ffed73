"""Generates training scripts, runs them with ``--auto-resume`` and failures, and compares them with plain Python.

``choices`` turns a seed into a recipe, and ``script`` turns that into a program. ``runners`` start it, on one machine
or on empty ``machines``. ``trial`` judges the result and reduces a failing recipe, ``trees`` compares the files, and
``rollbacks`` measures the repeated steps. ``scripts/test-recipes.sh`` is the command.
"""
