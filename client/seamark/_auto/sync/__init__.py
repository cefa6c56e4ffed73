"""Copies a run's outputs to its checkpoint directory with each checkpoint, and restores them on another machine.

Only ``dispatch`` imports torch.

lists          the stored format: each host's lists of outputs, and the chunks of their contents
disks          what Linux knows: which disk a directory is on, and who writes a file
selection      the rules for which files are the run's outputs, and the walk that finds them
ledger         what a host knows of the outputs, in memory that outlives the ranks
sending        uploads what has changed, and publishes a list
courier        the process that does so during training
dispatch       has the courier send the outputs before a checkpoint is written
unpacking      writes listed outputs below one directory, and nowhere else
arrival        restores the outputs before the script runs, and names those that are missing
from_parent    restores the outputs of the run from which this one starts
cache_entries  which files of Inductor's and Triton's caches travel
compile_cache  stores and restores those files, for ``--keep-compile-cache``
of_run         the interface of all this to one process's run
"""
