"""A new machine, or a copy of a project, gets the stored files of the step that it resumes from. Without daemons."""

import shutil

import pytest

from seamark._auto.record.directory import saved_steps
from support.trials import KILLED, read, tree, write

READS_AND_ROTATES = """if (epoch, step) in ((0, 1), (1, 2)):
            total += torch.load(f'{folder}/best.pt') if epoch else 0
            torch.save(total, f'{folder}/best.pt')
            Path(f'{folder}/{epoch}.json').write_text(str(total))
            if epoch:
                os.remove(f'{folder}/0.json')
        time.sleep(0.3 if os.path.exists(f'{__file__}.slow') else 0)"""


@pytest.fixture
def variables(tmp_path):
    return {
        "SEAMARK_CHECKPOINT_DIR": str(tmp_path / "saves"),
        "SEAMARK_COPY_OUTPUTS": "1",
        "SEAMARK_EXCLUDE_OUTPUTS": "moments",
        "SEAMARK_SAVE_EVERY": "0.01",
        "SEAMARK_KEPT_SAVES": "20",
    }


def prepare(trial, script, folder):
    write(script, f"folder = {folder}\nos.makedirs(folder, exist_ok=True)", step=READS_AND_ROTATES)
    (script.parent / "plain").mkdir()
    assert trial(script.parent / "plain/src", script, resumes=False) == 0
    script.with_suffix(".py.slow").touch()


def stop(trial, out, script, moment, variables):
    out.parent.mkdir(exist_ok=True)
    assert trial(out, script, kill_at=moment, variables=variables) == KILLED, read(out)
    assert trial(out, script, ends_job=True, variables=variables) == 0


def test_damage_in_the_tensors_takes_the_files_back_too(trial, tmp_path, script, variables):
    prepare(trial, script, "'out'")
    stop(trial, tmp_path / "first/src", script, 21, variables)
    shutil.rmtree(tmp_path / "first")
    (state,) = tmp_path.glob("saves/*/loop-1")
    intact = max(step for step in saved_steps(str(state)) if step < 6)
    assert intact > 2
    for step in saved_steps(str(state)) - set(range(intact + 1)):
        for file in (*state.glob(f"snapshot_{step:08d}*/*"), *state.rglob(f"step_{step:08d}.pt")):
            data = bytearray(file.read_bytes())
            data[len(data) // 2] ^= 1
            file.write_bytes(data)
    (tmp_path / "second").mkdir()
    assert trial(out := tmp_path / "second/src", script, variables=variables) == 0, read(out)
    assert f"resumed from step {intact}" in read(out)
    assert tree(tmp_path / "second") == tree(tmp_path / "plain"), read(out)


def test_copies_that_share_the_checkpoints_leave_the_originals_folder_alone(trial, tmp_path, script, variables):
    prepare(trial, script, "'../logs'")
    stop(trial, tmp_path / "first/src", script, 11, variables)
    original = tree(tmp_path / "first")
    stop(trial, tmp_path / "second/src", script, 9, variables)
    assert not (tmp_path / "second/logs/0.json").exists()
    shutil.copytree(tmp_path / "first", tmp_path / "third")
    assert trial(out := tmp_path / "third/src", script, variables=variables) == 0, read(out)
    assert tree(tmp_path / "first") == original
    assert tree(tmp_path / "third") == tree(tmp_path / "plain"), read(out)


def test_a_copy_without_the_folder_deletes_nothing_in_the_originals(trial, tmp_path, script, variables):
    prepare(trial, script, "Path.cwd().parent / 'logs'")
    stop(trial, tmp_path / "first/src", script, 11, variables)
    original = tree(tmp_path / "first")
    shutil.copytree(tmp_path / "first", tmp_path / "second")
    stop(trial, tmp_path / "second/src", script, 9, variables)
    shutil.copytree(tmp_path / "first/src", tmp_path / "third/src")
    assert trial(out := tmp_path / "third/src", script, variables=variables) == 0, read(out)
    assert tree(tmp_path / "first") == original
