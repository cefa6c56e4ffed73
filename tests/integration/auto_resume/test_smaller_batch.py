"""Another batch size with the same samples in each update continues the same training, on two ranks."""

import json
import os
import re
import shlex
import subprocess
import sys

import pytest

from support.checkout import PROGRAMS
from support.proofs import size
from support.standalone import SEAMARK

SCRIPT = str(PROGRAMS / "unchanged/accumulating.py")
# Each restart would only run out of memory again.
RUN = ["run", "--standalone", "--nproc-per-node=2", "--max-restarts=0"]
ALARM = re.compile(r"warning:|left out|are repeated|differs|no longer fit|not the same|keeps the parent")
pytestmark = pytest.mark.timeout(900)


def sizes(batch, accumulation):
    return ["--batch-size", str(batch), f"--grad-accum={accumulation}"]


def plain(home, kind):
    (home := home / "plain").mkdir()
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command += [f"--log-dir={home}/logs", "--nproc-per-node=2", SCRIPT, kind, *sizes(6, 1)]
    env = os.environ | {"ROOM": "6"}
    return subprocess.run(command, cwd=home, env=env, check=True, capture_output=True, text=True).stdout


def job(home, arguments, room, code, files=()):
    (work := home / "my work").mkdir(exist_ok=True)
    for name, text in files:
        (work / name).write_text(text)
    env = os.environ | dict.fromkeys(["XDG_RUNTIME_DIR", "XDG_STATE_HOME"], str(home)) | {"ROOM": str(room)}
    ended = subprocess.run(
        [*SEAMARK, *arguments], cwd=work, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    print(ended.stdout)
    assert ended.returncode == code
    return ended.stdout


def weights_in(text):
    return json.loads(re.search(r"WEIGHTS (.*)", text)[1])


def assert_same_training(text, reference):
    assert weights_in(text) == pytest.approx(weights_in(reference), abs=1e-6)
    assert "continues with the next sample" in text
    assert not ALARM.search(text)


@pytest.mark.proof
@pytest.mark.parametrize("kind", size(["loop"], ["loop", "next", "accelerate", "transformers", "lightning"]))
def test_the_last_line_after_running_out_of_memory_continues_the_training(tmp_path, kind):
    failed = job(tmp_path, [*RUN, "--auto-resume", SCRIPT, kind, *sizes(6, 1)], room=3, code=1)
    program, *arguments = shlex.split(failed.splitlines()[-1])
    assert (program, arguments[-3:]) == ("seamark", sizes(3, 2))
    continued = job(tmp_path, arguments, room=3, code=0)
    assert "this run starts from step 11" in continued
    assert_same_training(continued, plain(tmp_path, kind))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["loop", "next"])
def test_an_edited_configuration_continues_under_the_same_command_and_survives_a_kill(tmp_path, kind):
    command = ["run", "--standalone", "--nproc-per-node=2", "--auto-resume", SCRIPT, kind]
    job(tmp_path, command, room=3, code=1, files=[("config.json", '{"batch_size": 6, "grad_accum": 1}')])
    files = [("config.json", '{"batch_size": 3, "grad_accum": 2}'), ("kill", "")]
    continued = job(tmp_path, command, room=3, code=0, files=files)
    assert "not checked, because the batch size has changed" in continued
    assert "1 restart" in continued
    assert_same_training(continued, plain(tmp_path, kind))


@pytest.mark.long
def test_a_trainer_that_has_begun_in_the_middle_of_an_epoch_from_its_own_checkpoint(tmp_path):
    reference = plain(tmp_path, "transformers")
    arguments = ["transformers", *sizes(6, 1), f"--checkpoint={tmp_path}/plain/out/checkpoint-10"]
    failed = job(tmp_path, [*RUN, "--auto-resume", SCRIPT, *arguments], room=3, code=1)
    assert_same_training(job(tmp_path, shlex.split(failed.splitlines()[-1])[1:], room=3, code=0), reference)


@pytest.mark.long
def test_a_variable_that_counts_batches_is_named(tmp_path):
    failed = job(tmp_path, [*RUN, "--auto-resume", SCRIPT, "counter", *sizes(6, 1)], room=3, code=1)
    continued = job(tmp_path, shlex.split(failed.splitlines()[-1])[1:], room=3, code=0)
    assert "the first update after the resume had only 6 of 12 samples" in continued


@pytest.mark.long
def test_track_continues_in_its_directory(tmp_path):
    failed = job(tmp_path, [*RUN, SCRIPT, "track", *sizes(6, 1)], room=3, code=1)
    assert "halve the batch size and double the gradient accumulation" in failed.splitlines()[-1]
    assert_same_training(job(tmp_path, [*RUN, SCRIPT, "track", *sizes(3, 2)], room=3, code=0), plain(tmp_path, "loop"))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["loop", "transformers", "lightning"])
def test_a_larger_batch_is_the_same_training_only_with_less_accumulation(tmp_path, kind):
    job(tmp_path, [*RUN, "--auto-resume", "--checkpoint-dir=a", SCRIPT, kind, *sizes(3, 2)], room=0, code=1)
    child = [*RUN, "--auto-resume", "--resume-from=a", SCRIPT, kind]
    assert_same_training(job(tmp_path, [*child, *sizes(6, 1)], room=6, code=0), plain(tmp_path, kind))
    other = job(tmp_path, [*child, *sizes(2, 1)], room=6, code=0)
    assert "this is not the same training" in other
    assert "the global batch size (12 before, 4 now)" in other
    assert "may no longer fit" in other
