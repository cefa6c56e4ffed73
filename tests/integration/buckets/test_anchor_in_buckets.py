"""A later job finds the anchor in a bucket, and replaces it. One rank, without daemons."""

from seamark._objects.locations import any_store
from seamark._storage.disk.object_directory import open_directory
from support.trials import KILLED, read, script, trial  # noqa: F401 - fixtures

SCRIPT = """\
import torch
from parts import build, finish, update
from seamark._base.ladder import Obstacle, Rung
from seamark._state.known_losses import note_obstacle
from seamark._storage.disk.disk_storage import wait_for_writes

model, optimizer = build()
for epoch in range(4):
    for step in range(8):
        update(optimizer, model(torch.randn(4, 4)).square().mean())
        note_obstacle(Obstacle("a simulator", Rung.ANCHOR, is_certain=True))
        wait_for_writes()
finish(model)
"""


def test_each_job_continues_from_the_anchor_of_the_one_before(s3, trial, script, bucket, tmp_path):  # noqa: F811
    """The trials' server starts after ``s3``, and so inherits its variables."""

    def anchors() -> set[int]:
        (run,) = (name for name in any_store(bucket).listing().folders if name.startswith("_seamark"))
        return open_directory(f"{bucket}/{run}/loop-1/anchor").all_steps()

    script.write_text(SCRIPT)
    plain, out = tmp_path / "plain", tmp_path / "out"
    variables = {"SEAMARK_CHECKPOINT_DIR": bucket}
    assert trial(plain, script, resumes=False) == 0
    for steps, anchor in ((14, 8), (14, 16)):
        assert trial(out, script, kill_at=2 * steps, variables=variables) == KILLED, read(out)
        assert trial(out, script, ends_job=True, variables=variables) == 0
        assert anchors() == {anchor}, read(out)
    assert trial(out, script, variables=variables) == 0, read(out)
    assert "falls back to the start of the epoch at step 16" in read(out)
    assert read(out, "result") == read(plain, "result")
    assert anchors() == set()
