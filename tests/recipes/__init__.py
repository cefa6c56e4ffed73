"""Generates training scripts, runs them with ``--auto-resume`` and failures, and compares them with plain Python.

``choices`` turns a seed into a recipe, and ``script`` turns that into a program. ``runners`` start it, on one machine
or on empty ``machines``. ``trial`` judges the result and reduces a failing recipe, ``trees`` compares the files, and
``rollbacks`` measures the repeated steps. ``scripts/test-recipes.sh`` is the command.

For a directory in use, ``in_use`` draws the choices and ``jobs_in_use`` runs the jobs: ``others`` act in ``pauses`` of
the training, on the ``disks`` of ``sites``. ``uploads`` searches what is stored, and ``ownership`` judges the notes.

``full_host`` draws a host with little memory or a slow disk, and ``probe`` has the script's side of its mocks.

``failures`` plans where a script fails, ``records`` reads what it has done, and ``falls`` reads why a job has fallen
back or stopped. ``habits`` draws state that is hard to save, and the ``changes`` that a user makes during a run.

``file_habits`` draws ``text_logs``, ``shells`` and the ``cuts`` of a save, whose writes ``cut_writes`` counts.

``wide_data`` draws samplers, iterators and other sources of batches, and ``inputs`` writes the files that they read.
"""
