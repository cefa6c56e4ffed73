"""A step that reads a file back never gets the content of a later step. One rank, without daemons."""

import os
import shutil

import pytest

from seamark._base.environment import RESTART_ALL_EXIT_CODE
from support.trials import ABORTED, KILLED, read, tree, write

CAUSE = "a step reads best.pt, which later steps had already changed"
MOMENT = "torch.no_grad()(model[0])(torch.ones(4))"
READ = "total += torch.load('best.pt') if os.path.exists('best.pt') else 0"
READ_AND_SAVE = f"{READ}; torch.save(total, 'best.pt'); {MOMENT}"


def until_end(trial, out, script, **order):
    """Restarts the script as the daemons would, and returns its last exit code."""
    for _ in range(4):
        if (code := trial(out, script, restarts_freely=True, **order)) != RESTART_ALL_EXIT_CODE:
            break
    return code


def assert_as_plain(trial, out, script):
    plain = out.with_name("plain")
    assert trial(plain, script, resumes=False) == 0
    assert tree(out) == tree(plain), read(out)


@pytest.mark.parametrize("set_up", ["", "torch.save(1.0, 'best.pt')"], ids=["new in the loop", "from the setup"])
@pytest.mark.parametrize("kill_at", [3, 18], ids=["first step", "later step"])
def test_a_run_that_would_read_a_later_version_ends_as_plain_python(trial, tmp_path, script, set_up, kill_at):
    write(script, set_up, step=READ_AND_SAVE)
    out = tmp_path / "run"
    assert trial(out, script, kill_at=kill_at) == KILLED
    assert until_end(trial, out, script) == 0, read(out)
    assert_as_plain(trial, out, script)


def test_a_new_machine_does_not_resume_with_the_file_of_a_later_step(trial, tmp_path, script):
    write(script, step=READ_AND_SAVE)
    variables = {"SEAMARK_CHECKPOINT_DIR": str(tmp_path / "saves"), "SEAMARK_COPY_OUTPUTS": "1"}
    variables["SEAMARK_EXCLUDE_OUTPUTS"] = "moments"
    first = tmp_path / "first"
    assert trial(first, script, kill_at=18, variables=variables) == KILLED
    assert trial(first, script, ends_job=True, variables=variables) == 0
    shutil.rmtree(first)
    out = tmp_path / "second"
    assert until_end(trial, out, script, variables=variables) == 0, read(out)
    assert CAUSE in read(out)
    assert_as_plain(trial, out, script)


def test_a_later_version_is_also_found_after_a_further_resume(trial, tmp_path, script):
    step = f"if (epoch, step) == (2, 0): {READ}; torch.save(total, 'best.pt')\n        {MOMENT}"
    write(script, "torch.save(1.0, 'best.pt')", step=step)
    out = tmp_path / "run"
    assert trial(out, script, kill_at=27, rare=True) == KILLED
    assert trial(out, script, kill_at=12) == KILLED
    assert until_end(trial, out, script) == 0, read(out)
    assert_as_plain(trial, out, script)


def test_a_run_whose_first_version_is_lost_stops_and_keeps_its_state(trial, tmp_path, script):
    write(
        script, step=f"total += int(open('best.pt', 'rb').read()); Path('best.pt').write_bytes(b'%d' % step); {MOMENT}"
    )
    (out := tmp_path / "run").mkdir()
    (out / "best.pt").write_bytes(b"7")
    assert trial(out, script, kill_at=18) == KILLED
    assert until_end(trial, out, script) == ABORTED, read(out)
    assert CAUSE in read(out)
    assert (out / "best.pt").exists()
    assert trial(out, script, variables={"SEAMARK_ACCEPT_DIFFERENCE": "1"}) == 0, read(out)
    assert read(out, "moments").count("u") < 18


@pytest.mark.parametrize(
    "step",
    [f"torch.save(total, 'best.pt'); {READ}", f"{READ}; torch.save(1.0, 'best.pt')"],
    ids=["written first", "same content"],
)
def test_a_step_that_reads_the_right_content_resumes_from_its_snapshot(trial, tmp_path, script, step):
    write(script, step=f"{step}; {MOMENT}")
    out = tmp_path / "run"
    assert [trial(out, script, kill_at=18), trial(out, script)] == [KILLED, 0], read(out)
    assert read(out, "moments").count("u") == 13
    assert_as_plain(trial, out, script)


def test_a_new_time_alone_is_no_later_version(trial, tmp_path, script):
    write(script, step=f"{READ}; epoch or torch.save(total, 'best.pt'); {MOMENT}")
    out = tmp_path / "run"
    assert trial(out, script, kill_at=24) == KILLED
    os.utime(out / "best.pt", (os.path.getmtime(out / "moments"),) * 2)
    assert trial(out, script) == 0, read(out)
    assert_as_plain(trial, out, script)
