"""Which variables of a job come from the master, and which from each host's own command."""

import pytest

from seamark._base.environment import JOB_FILES
from seamark._protocol.messages import PrepareJob
from seamarkd.agent.rules.local_command import with_local_command
from support.job_specs import job_spec


@pytest.mark.parametrize(("name", "source"), [("TMPDIR", "own"), ("SEAMARK_SAVE_EVERY", "master"), (JOB_FILES, "own")])
def test_settings_come_from_the_master_and_the_paths_of_a_host_do_not(name: str, source: str) -> None:
    order = PrepareJob(1, job_spec(env={name: "master"}), store=False)
    changed = with_local_command(job_spec(env={name: "own"}), order)
    assert changed == PrepareJob(1, job_spec(env={name: source}), store=False)
