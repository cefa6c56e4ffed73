"""Texts that the coordinator writes and ``seamark run`` recognizes. Their releases may differ, so don't reword them."""

SAVES = "saves step"
"""The prefix of a job's status while it writes an emergency checkpoint."""
NOTHING_KNOWN = "no step is on the disk, unless the script has saved one by itself"
GOES_ON = "to go on from there, run the job's command again"
LESS_MEMORY = "to need less GPU memory, halve the batch size and double the gradient accumulation"
NOTHING_KEPT = "Seamark keeps no saved state of this job"
RUNS = "runs"
ROUTINE = ("waits for nodes", "starts the ", "all ranks completed", "stops the workers")
"""The prefixes of the statuses that every healthy job passes through."""
