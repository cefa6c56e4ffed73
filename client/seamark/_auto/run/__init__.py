"""This process's run, from the start of the script to its exit.

script_run    owns the run's phase, and passes each event on to the record and the files
done_scripts  decides whether a later job of a command leaves the script out
held_files    restores the run's files that another program removes before the resume
ending        stores the final checkpoint and the outputs of a finished run that stays
finishing     completes the run when its last rank exits
closing       removes the run, or marks it as finished, when its job has succeeded
"""
