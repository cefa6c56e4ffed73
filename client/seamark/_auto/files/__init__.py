"""Decides what becomes of the script's files in a resume, and carries that out.

policy        the pure table: (phase, kind of file, operation) -> action
classifying   finds the kinds of a path, and asks the policy
journal       what the earlier attempts have written, and which of those files are outputs
outputs       records this process's writes, and takes the files back to a snapshot
hiding        the outputs that repeated code must not see
rerun         names the files that code with later weights writes
aside         deletes, truncates and overwrites the script's files, and keeps what it takes away
logs          truncates logs to the restored step
writers       continues, keeps or names the other files that are being written
versions      detects other writers, and preserves the files that repeated code reads
edits         finds the script's checkpoints that the user has named or deleted
parent_files  copies the outputs of the run's parent before they are changed
"""
