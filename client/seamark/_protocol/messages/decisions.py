"""The codes with which a coordinator tells what it has decided about a job. Views only put them into words."""

from __future__ import annotations

from seamark._protocol.messages.base import Count, Part, Text

# --- Incident.outcome; it is set once ------------------------------------------------------------------------

UNDECIDED = "undecided"
REPAIRED = "repaired in process"
"""All processes have stayed, and have begun the wrapped function again."""
REPLACED = "replaced"
"""Each lost rank has got a new process, and the other processes have stayed."""
ALL_RESTARTED = "all restarted"
CONTINUED_WITHOUT = "continued without"
"""The job has gone on without a lost rank."""
ENDED_THE_JOB = "ended the job"
OVERTAKEN = "overtaken"
"""The job has stopped or restarted for another reason, before this incident had an outcome of its own."""
RESTARTS = (REPAIRED, REPLACED, ALL_RESTARTED)
"""The outcomes that count as a restart."""
INCIDENT_OUTCOMES = (*RESTARTS, CONTINUED_WITHOUT, ENDED_THE_JOB, OVERTAKEN)

# --- JobStatus.activity --------------------------------------------------------------------------------------

IS_SUBMITTED = "submitted"
IS_QUEUED = "queued"
"""The job waits for slots that other jobs use, on nodes that could run it."""
IS_PREPARING = "preparing"
IS_IMPORTING = "importing"
"""Like ``IS_PREPARING``, with fork servers that import torch."""
IS_STARTING = "starting"
IS_RUNNING = "running"
IS_UNHEARD = "unheard"
"""The coordinator has restarted, and waits for the nodes to tell it about the job."""
AWAITS_QUORUM = "awaits quorum"
"""The ranks wait for each other, and ``JobStatus.sentence`` has the lighthouse's reason."""
IS_STALLED = "stalled"
"""The ranks have only waited or restarted for a while."""
HAS_COMPLETED = "completed"
IS_SAVING = "saving"
"""A host writes an emergency checkpoint; see ``JobStatus.saving``."""
IS_STOPPING = "stopping"
IS_OTHERWISE_BUSY = "other"
"""Only ``JobStatus.sentence`` says what the job does."""

# --- JobStatus.end_code, beside those of advice.py -----------------------------------------------------------

RANKS_FINISHED = "ranks finished"
"""No rank had work left. The job has succeeded, unless some of its shards are not done."""

# --- the codes of JobStatus.last_lines -----------------------------------------------------------------------

NO_KNOWN_STEP = "no known step"
NO_KEPT_STATE = "no kept state"
RESUME = "resume"
"""The line after which the job's command is printed."""
RESUME_IF_LOADED = "resume if loaded"
"""Like ``RESUME``, for a checkpoint that only the script itself can load."""
SMALLER_BATCH = "smaller batch"


class SavingStep(Part, frozen=True):
    """The step of an emergency checkpoint that is being written, and its directory."""

    step: Count
    directory: Text
