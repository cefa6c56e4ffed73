"""Implements ``--auto-resume`` for scripts with a custom training loop.

rewriting       instruments loops in the user's files with calls to ``hooks``, which does not import torch
packages        finds loops in installed packages, and caches their instrumented code
original_code   hides the instrumentation from libraries that read bytecode
tracker         tracks each running loop as a ``level`` until an optimizer steps inside it
meeting         determines whether all ranks train in the same loop
training        takes snapshots, and fast-forwards a restarted process through the loops
iterators       tracks calls to ``next()``
replay_check    compares a repeated step with its first execution
unseen_updates  detects weight updates that bypass the optimizer hooks
"""
