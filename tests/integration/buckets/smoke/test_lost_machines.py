"""An unchanged FSDP2 script loses its whole machine again and again, and has only a bucket."""

import pytest

from seamark._storage.catalog import trainings_in
from seamark._storage.disk.object_directory import open_directory
from support import proofs
from support.buckets import KEY, SECRET
from support.spot_machines import SCRIPT, Machine, result_in, saved_steps
from support.standalone import torchrun


def wait_for_save(machine, bucket, after):
    """From the first save on, each listing has a complete checkpoint."""
    (training,) = machine.wait(lambda: list(trainings_in(bucket)))

    def has_newer():
        steps = open_directory(training).complete_steps()
        assert steps or not after
        return max(steps, default=0) > after

    machine.wait(has_newer)


def lose(machine, s3, how):
    if how == "with notice":
        machine.preempt()
        assert "no finished step is lost" in machine.text
    elif how == "in an upload":
        # One rank's part arrives, and that of the other one does not.
        stuck = []
        s3.fault = lambda method, path: (stuck.append(path) or 503) if method == "PUT" and "shard-1" in path else None
        machine.wait(lambda: len(stuck) > 3)


@pytest.mark.proof
@pytest.mark.timeout(900)
def test_the_result_is_that_of_torchrun(s3, bucket, monkeypatch):
    losses = (["in an upload", "with notice", "at once"] * 4)[: 10 if proofs.is_long else 2]
    monkeypatch.setenv("EPOCHS", str(3 * len(losses)))
    monkeypatch.setenv("SEAMARK_KEPT_SAVES", "1")
    saved = 0
    for how in losses:
        with Machine(bucket) as machine:
            assert machine.wait(machine.steps)[0] == saved + 1
            wait_for_save(machine, bucket, saved)
            lose(machine, s3, how)
        s3.fault = lambda *_: None
        before, saved = saved, saved_steps(bucket)[-1].step
        assert saved > before
    with Machine(bucket) as machine:
        assert machine.finish() == result_in(torchrun(SCRIPT))
        assert machine.steps()[0] == saved + 1
        last_step = machine.steps()[-1]
        why, report = machine.seamark("why"), machine.seamark("report", "--checkpoint-dir", bucket, "--csv")
        assert why.count("preempted") == report.count("preemption;") == losses.count("with notice"), why + report
        assert why.count("vanished") == len(losses) - losses.count("with notice")
        records = b"".join(path.read_bytes() for path in machine.home.rglob("*") if path.is_file())
        assert (KEY.encode() in records, SECRET.encode() in records) == (False, False)
    assert [saved.step for saved in saved_steps(bucket)] == [last_step]
