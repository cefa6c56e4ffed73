"""The agent's side effects: starting, monitoring and stopping processes, and talking to the other daemons.

``start_workers`` starts a worker through ``keeper_client``. ``death_watch`` detects its death, ``exits`` reports its
exit status, and ``effort`` and ``hang_stacks`` detect hangs. ``recovery`` rediscovers jobs after the agent restarts,
and ``orphans`` monitors workers whose fork server was killed. ``job_code`` holds back workers whose Seamark code
differs from their job's. ``warm_spares`` prepares this node as a spare for jobs running elsewhere.
"""
