"""The coordinator's state, and the pure rules about it.

``cluster`` has all nodes and jobs, and ``effects`` what handlers return to the shell. The rest is divided by subject:

jobs       a job in memory, in the database and in its status
failures   what a failure does to a job, and when restarts end
nodes      which nodes and GPUs a job gets, waits for and leaves
training   a job's checkpoints, verdicts and speed, and where its time goes
"""
