"""Decides what becomes of the script's files in a resume, and carries that out.

policy        the pure table: (phase, kind of file, operation) -> action
classifying   finds the kinds of a path, and asks the policy
spelling      names each file by the path that the script spells
journal       what the earlier attempts have written, and which of those files are outputs
series        the paths that steps create after the record is full
write_log     tells the sender of the outputs what the job's processes write
outputs       records this process's writes, and takes the files back to a snapshot
hiding        the outputs that repeated code must not see
rerun         finds the files that the top of an epoch writes wrongly when it runs again
aside         deletes, truncates and overwrites the script's files, and keeps what it takes away
provisional   keeps what the repeated steps change, until the verdict on their resume
logs          finds the files that grow, and measures them
log_writes    intercepts the writes to them
log_rewind    takes them back to the restored step
appends       records the ranges of bytes that the run appends
slot_index    finds one file's ranges in their tables
cutter        takes a rank's ranges out of a log
ranges        the pure rule that finds them in a file
log_copies    finds the rotated copies of a log, and takes rotations back
listings      lists a directory once for all of its logs
logger_steps  counts the points of a logger that numbers them itself
curves        the latest rows and the summary of a W&B run
writers       continues, keeps or names the other files that are being written
versions      detects other writers, and preserves the files that repeated code reads
read_backs    finds a step that would read what later steps have written
edits         finds the script's checkpoints that the user has named or deleted
parent_files  copies the outputs of the run's parent before they are changed
inheritance   copies them to the new folder of a run that starts from a parent
"""
