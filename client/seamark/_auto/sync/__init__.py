"""Sends a run's outputs with each checkpoint and each copy to another host, and restores them on another machine.

Only ``dispatch`` imports torch.

lists          the stored format: each host's lists of outputs, and the chunks of their contents
disks          what Linux knows: which disk a directory is on, and who writes a file
ownership      which paths are the run's, from evidence
secret_files   which files may hold secrets
places         the names and places from which nothing travels
selection      finds the outputs on the disks, and the changed files that are none
parcels        the outputs that travel with a copy to another host, and their place in its memory
ledger         what a host knows of the outputs, in memory that outlives the ranks
order          what a rank tells the processes that send its host's outputs
survey         gathers the evidence for a selection, and names the files that stay behind
sending        uploads what has changed, and publishes a list
packing        puts the same into a parcel
unclosed       completes the files that a finished script has left open, before they are sent
courier        the processes that do both during training
dispatch       calls them before a checkpoint is written, or a copy is sent
saved_states   which steps have a state
whereabouts    whether a host's disk is the one that has computed the newest state
choice         which list a resume takes
comparing      which version of a stored output a file is
unpacking      writes listed outputs below one directory, and nowhere else
restoring      restores one list file by file, and keeps both versions where it is unsure
arrival        restores the outputs of one checkpoint or copy before the script runs
from_parent    restores the outputs of the run from which this one starts
cache_entries  which files of Inductor's and Triton's caches travel
compile_cache  stores and restores those files, for ``--keep-compile-cache``
of_run         the interface of all this to one process's run
"""
