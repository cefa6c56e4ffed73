"""``--auto-resume`` for a script with a custom loop.

rewriting       gives the loops in the user's files a call of ``hooks``, which imports no torch
packages        finds such loops in installed packages, and caches their rewritten code
original_code   hides these calls from libraries that read bytecode
tracker         follows the loops that run, each as a ``level``, until an optimizer steps in them
meeting         finds out whether all ranks train in that loop
training        takes the snapshots, and leads a new process back through the loops
iterators       follows ``next()``
replay_check    compares a repeated step with its first time
unseen_updates  notices updates that call no optimizer's hooks
"""
