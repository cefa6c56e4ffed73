"""View models for the terminal and the web UI, computed from daemon responses without sockets or a database.

status     the cluster's problems, and a record for each daemon, node, job and rank
one_job    the same status for a single job
failures   descriptions of failures
events     descriptions of the lighthouse's events
checks     descriptions of the verdicts on a job's resumes
pace       descriptions of a slow job and its straggler rank
accounts   totals of job time and of the cost of failures
text       formats dates and durations, and removes control characters from untrusted text
"""
