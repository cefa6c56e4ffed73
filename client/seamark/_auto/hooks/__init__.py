"""Intercepts what the script does outside of its training state. A hook classifies a call, asks the policy, and acts.

file_hooks    Python's and torch's file functions
native_hooks  SQLite, h5py and Parquet
programs      the lines that a program appends while the script waits for it
workers       the lines of spawned workers, and of those from a fork server
own_saves     removes Seamark's checkpoints if the script's own save needs their room
loggers       continues TensorBoard's files, and installs the patches of the trackers
trackers      continues the runs of W&B, MLflow and other trackers
"""
