"""Makes a script that ``--auto-resume`` starts again the same *run*, with a custom loop or with a trainer.

A run begins with the first job of a command, and ends when the script has finished. Only the last two modules import
torch.

names         pure rules: the identity of a run, and names with a time or a number in them
record        the stored format: what has happened in the run
directory     finds, locks and removes the directory with the record
journal       rules: which files are outputs, and what a repeated set-up sees of them
outputs       applies these rules in one process, and records its writes
file_hooks    brings the script's calls there
logs          cuts logs back to the restored step
versions      notices other writers, and keeps the files that repeated code reads
loggers       continues the runs of Weights & Biases, MLflow and TensorBoard
fingerprint   rules: whether a saved state belongs to this run
run           the run of this process, from the start of the script to its exit
trainings     what all ranks do together when a training starts
time_stamps   gives variables with the time of the set-up their first values
"""
