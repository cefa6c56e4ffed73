"""A run's identity, its directory, and the stored history of its attempts.

names           pure rules for a run's identity, and for names that contain a time or a number
fingerprint     decides whether a saved state belongs to this run
input_files     samples the data files for the fingerprint
events          the stored format of the run's history
lines           a line of that history, and the repair of a wrong byte in it
stored_records  keeps that history in a bucket
directory       finds, locks and removes the directory that holds the record
finished        marks a finished run that stays, and chooses the directory of the next
restarts        finds the outputs into which a training without snapshots must not be restarted
outside         follows folders such as ../logs when a project is moved or copied
parent          finds the run from which ``--resume-from`` starts
"""
