"""Saves the variables, attributes, items and tensors that a loop changes outside its models and optimizers.

A restarted process runs the script's setup again, which recreates most objects. ``baseline`` records the objects
reachable from the variables when the loop starts, and a snapshot stores only the changes since then. An unchanged
dataset therefore costs nothing, and a new process keeps its own files, devices and arguments.

``scopes`` reads and sets variables, and ``liveness`` excludes variables that are never read again. ``kinds`` classifies
objects. ``watches`` detects changes in large objects, with ``digests``. ``model_search`` finds the models that lie
beyond the limits of the baseline's walk. ``reach`` finds the objects that a piece of code may read.

``writer`` serializes the changes and documents their format, and ``packing`` puts long containers into arrays.
``reader`` applies them, using ``unpacking``, ``functions`` for closures, ``nodes`` for references, and ``first_use``
for objects that can't be restored whole. ``classes`` limits the objects that it may create, and ``arrays`` restores
tensors, arrays and generators. ``losses`` judges what it could not restore.

``clocks`` keeps timers running, ``leave_out`` drops the variables that the user excludes, ``constants`` finds those
that an edit may have changed, ``growth`` finds memory leaks, ``equal_functions`` finds functions that the loop has only
set again, ``input_files`` saves the positions in files and memmaps, ``tables`` converts DataFrames, and ``variables``
combines these modules.
"""
