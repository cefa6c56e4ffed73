"""Texts about a job's saves that the coordinator writes and ``seamark run`` recognizes."""

SAVES = "saves step"
"""The beginning of a job's sentence during its last save."""
NOTHING_KNOWN = "no step is on the disk, unless the script has saved one by itself"
GOES_ON = "to go on from there, run the job's command again"
