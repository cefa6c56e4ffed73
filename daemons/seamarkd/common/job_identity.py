"""The settings that the hosts of a job share, and the variables by which its ranks know their job. Pure."""

from __future__ import annotations

import hashlib

from seamark._base.environment import (
    AUTO_RESUME,
    DRILL,
    EARLIER_MASTERS,
    FIRST_JOB,
    FROM_SCRATCH,
    JOB_FILES,
    SEPARATE_STDERR,
    WHOLE_LOGS,
)
from seamark._base.job_settings import JOB_SECRET, MIRROR_INTERFACE
from seamark._protocol.messages import EarlierJob, JobSpec

OF_ONE_MASTER = (FIRST_JOB, EARLIER_MASTERS, JOB_SECRET.name)
OF_ONE_LAUNCH = (AUTO_RESUME, FROM_SCRATCH, DRILL)
"""The variables of options whose values differ between two launches of the same command."""


def must_agree(name: str) -> bool:
    """Whether an environment variable must come from the master node.

    This applies to Seamark's settings, because the ranks take snapshots and save collectively.
    """
    return name.startswith("SEAMARK_") and name not in (MIRROR_INTERFACE.name, SEPARATE_STDERR, WHOLE_LOGS, JOB_FILES)


def digest_of_settings(spec: JobSpec) -> str:
    """Returns a digest that is equal for two masters if they were started with the same settings."""
    names = sorted(name for name in spec.env if must_agree(name) and name not in OF_ONE_MASTER)
    settings = [(name, "" if name in OF_ONE_LAUNCH else spec.env[name]) for name in names]
    return hashlib.sha256(ascii([spec.checkpoint_dir, settings]).encode()).hexdigest()


def as_earlier_job(spec: JobSpec) -> EarlierJob:
    """Describes a job to the successor of its master."""
    return EarlierJob(
        name=spec.env.get(FIRST_JOB, spec.name),
        masters=int(spec.env.get(EARLIER_MASTERS, 0)) + 1,
        seed=spec.env.get(AUTO_RESUME, ""),
        settings=digest_of_settings(spec),
    )


def variables_to_continue(earlier: EarlierJob) -> dict[str, str]:
    """Returns the variables with which ranks take their job for ``earlier``."""
    seed = {AUTO_RESUME: earlier.seed} if earlier.seed else {}
    return {FIRST_JOB: earlier.name, EARLIER_MASTERS: str(earlier.masters), **seed}
