"""A loop with ``seamark.track`` survives kills, a NaN and a hang."""

import re

import pytest

from support import bad_step_jobs
from support.checkout import PROGRAMS
from support.standalone import standalone
from support.torch_versions import needs_fsdp2_on_cpus
from support.verifying import check


@needs_fsdp2_on_cpus
@pytest.mark.timeout(400)
def test_verify_finds_a_sharded_model_identical_after_kills(tmp_path):
    check(tmp_path, "with_track.py", "fsdp", 0, "EQUAL bit by bit", "all ranks killed")


def test_a_step_with_a_transient_nan_is_computed_again(tmp_path):
    run = bad_step_jobs.train(tmp_path, "track", "ddp", "nan:2:1", ranks=2)
    assert "step 2 has put NaN or inf into" in run.text
    assert run.digests("ddp") == bad_step_jobs.train_plainly(tmp_path / "plain", "ddp", ranks=2).digests("ddp")


def test_a_hang_is_found_and_explained(tmp_path):
    # By default, the job would wait for a minute.
    options = ("--nproc-per-node", "2", "--env", "SEAMARK_DEADLOCK_TIMEOUT=2", "--env", "SEAMARK_WAIT_TIMEOUT=2")
    arguments = (str(tmp_path / "out"), "5", "hang")
    with standalone(tmp_path, *options, script=PROGRAMS / "watched_loop.py", arguments=arguments) as run:
        assert run.finish() == 0, run.text() + run.logs()
        (incident,) = run.incidents()
        assert re.search(r"no rank makes progress for \d+ s: rank 1 waits at \S+ in load_batch", run.text())
    assert incident["failures"][0]["rank"] == 1
    assert "in load_batch" in incident["failures"][0]["places"][0]["text"]
