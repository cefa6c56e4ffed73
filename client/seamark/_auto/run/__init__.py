"""This process's run, from the start of the script to its exit.

script_run       owns the run's phase, and passes each event on to the record and the files
expected_resume  foresees from which kind of checkpoint the script continues
known_loops      lets the ranks agree on the saved training loops
changed_outputs  checks what has become of the outputs since the last job
done_scripts     decides whether a later job of a command leaves the script out
held_files       restores the run's files that another program removes before the resume
ending           stores the final checkpoint and the outputs of a finished run that stays
finishing        completes the run when its last rank exits
closing          removes the run, or marks it as finished, when its job has succeeded
"""
