"""The main process of the fork server (the keeper), which serves the agent, starts processes and reaps them.

loop        the event loop: requests, exits, deadlines
connection  the keeper's socket and the packets
launch      starting a worker or a store
job_code    the job's copy of Seamark, and the log of the user's files that workers run
cleanup     which processes have to end, before a worker runs and at a stop
endings     workers whose script is over, while their destructors run
slow_exits  killed processes that still hold GPU memory
writer      the process that saves the newest snapshot when the job ends here
"""
