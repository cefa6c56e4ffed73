"""The adapter for scripts with a custom training loop.

importing       instruments the user's modules when they are imported
rewriting       adds calls of ``loop_hooks``, which does not import torch, to the loops of a file
packages        finds loops in installed packages, and caches their instrumented code
original_code   hides the instrumentation from libraries that read bytecode
tracker         the adapter: follows each running loop as a ``level``, and reports to the lifecycle
chaining        makes the iterables that the tracker gives to ``for`` statements
discovery       remembers which loops are worth following, and ``training_packages`` whose code counts as the script's
unseen_updates  detects weight updates that bypass the optimizer hook
stray_updates   follows the updates that belong to no protected loop
meeting         determines whether all ranks train in the same loop
start           builds the state from the objects that the script has when a loop starts
cursor          saves a position in nested loops, and fast-forwards to it, with ``headers``
tops            finds out whether the code before an inner loop reads state that a resume can't give back
iterators       saves the iterators in variables, with ``followed``, ``container_iterators`` and ``generator_calls``
lent            counts the items that a loop takes from an iterator which outlives it
time_stamps     restores the variables that hold a timestamp taken during setup
"""
