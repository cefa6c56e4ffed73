"""Continues the script's runs in experiment trackers. An id or a resume setting that the user gives always wins.

runs         the rule by which a restart finds a tracker's run, and the trackers that need nothing else
points       gives a point without a step the number that it has in an undisturbed run
wandb_runs   continues a W&B run, and its directory
wandb_rows   gives W&B the rows and the summary of an undisturbed run
wandb_files  finds the last row in the files of an offline run
mlflow_runs  continues an MLflow run, and leaves out the points that its server has
event_files  gives a script that reads one of TensorBoard's files the whole curves
"""
