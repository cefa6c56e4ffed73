"""Makes a script restarted by ``--auto-resume`` continue the same *run*, with a custom loop or a trainer.

A run starts with the first job of a command and ends when the script finishes. Only ``trainings``, ``leaks``,
``user_changes`` and ``time_stamps`` import torch.

names         pure rules for a run's identity, and for names that contain a time or a number
record        the stored format of the run's history
directory     finds, locks and removes the directory that holds the record
finished      marks a finished run that stays, and chooses the directory of the next
ending        stores the final checkpoint and the outputs of such a run
journal       decides which files are outputs, and what setup code sees of them when it runs again
outputs       applies the journal's rules in one process, and records its writes
file_hooks    routes the script's file operations to ``outputs``
native_hooks  does the same for SQLite, h5py and Parquet
aside         deletes, truncates and overwrites the script's files, and keeps what it takes away
own_saves     removes Seamark's checkpoints if the script's own save needs their room
logs          truncates logs to the restored step
writers       continues, keeps or names the other files that are being written
versions      detects other writers, and preserves the files that repeated code reads
loggers       resumes Weights & Biases, MLflow and TensorBoard runs
fingerprint   decides whether a saved state belongs to this run
edits         finds the script's checkpoints that the user has named or deleted
parent        finds the run from which ``--resume-from`` starts
parent_files  copies that run's outputs before they are changed
user_changes  says what a resume does with each change, and which command does something else
run           manages this process's run, from the start of the script to its exit
travel        copies the outputs to the checkpoint directory, and restores them on another machine
compiling     restores the compilers' caches before their first use, or suggests ``--keep-compile-cache``
trainings     the collective operations at the start of a training loop
leaks         leaves out a growing variable that kills each process which restores it
time_stamps   restores the original values of variables that hold a timestamp taken during setup
"""
