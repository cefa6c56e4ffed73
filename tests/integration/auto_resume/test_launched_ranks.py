"""The ranks that a command starts itself are protected like Seamark's own, with the real launchers."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from support.launchers import LAUNCHED, check_kills_and_sigterm, run_plainly, run_with_faults, with_hooks
from support.standalone import Run, standalone, torchrun, wait_for
from support.suite import free_ports, suite
from support.unchanged_scripts import CUSTOM_LOOP, UNCHANGED, WITH_TRANSFORMERS, check_same_training, record_report
from support.with_deepspeed import updates_per_step

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
ALONE = shlex.join([sys.executable, str(LAUNCHED / "alone.py")])


@pytest.fixture(autouse=True)
def _launchers_in_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)


def in_shell(home: Path, line: str, *options: str, code: int = 0) -> str:
    return run_with_faults(home, "none", ["sh", "-c", line], *options, code=code)


def steps_of(home: Path, name: str) -> list[int]:
    return list(map(int, (home / "out" / f"{name}.steps").read_text().split()))


@pytest.mark.long
def test_a_nested_torchrun_in_a_pipe(tmp_path: Path) -> None:
    # The pipe hides each failure of torchrun from the shell.
    command = [*TORCHRUN, "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "2", *map(str, CUSTOM_LOOP)]
    check_kills_and_sigterm(tmp_path, ["sh", "-c", f"{shlex.join(command)} 2>&1 | cat"])


@pytest.mark.long
def test_the_ranks_of_another_launcher_can_destroy_their_group_right_after_a_collective(tmp_path: Path) -> None:
    # Torch 2.6 would deadlock in one of the rounds.
    assert torchrun(LAUNCHED / "short_lived_groups.py", str(tmp_path)).count("has ended") == 2


@pytest.mark.parametrize("method", [pytest.param("spawn", marks=pytest.mark.long), "fork"])
def test_a_script_that_starts_its_ranks_with_multiprocessing(tmp_path: Path, method: str) -> None:
    script = [LAUNCHED / "spawning.py", method]
    assert "faster" not in check_kills_and_sigterm(tmp_path, script, [sys.executable, *script])


@pytest.mark.long
def test_each_spawned_rank_keeps_the_dated_log_that_it_opens_before_it_has_a_group(tmp_path: Path) -> None:
    text = (LAUNCHED / "spawning.py").read_text().replace("import sys", "import sys\nimport time")
    text = text.replace("    dist.init", '    log = open(f"{time.time_ns()}-of-{rank}.log", "w")\n    dist.init')
    (script := tmp_path / "logging_ranks.py").write_text(text.replace("losses.append(", "print(rank, file=log); ("))
    run_with_faults(tmp_path, "backward:8", [sys.executable, script, "spawn"])
    for rank in "01":
        assert [path.read_text().split() for path in tmp_path.glob(f"out/*-of-{rank}.log")] == [[rank] * 18]


@pytest.mark.long
def test_accelerate_launch(tmp_path: Path) -> None:
    # This is the way in which it starts several processes itself. The script then chooses the processor.
    options = ["--multi_gpu", "--num_processes", "2", "--main_process_port", str(free_ports(1)[0])]
    check_kills_and_sigterm(tmp_path, ["accelerate", "launch", *options, WITH_TRANSFORMERS])


@pytest.mark.long
def test_lightning_starts_its_own_processes(tmp_path: Path) -> None:
    check_kills_and_sigterm(tmp_path, [sys.executable, UNCHANGED / "with_lightning.py", "ddp", "two"])


def test_deepspeed(tmp_path: Path) -> None:
    pytest.importorskip("deepspeed")
    options = ["--num_accelerators", "2", "--master_port", str(free_ports(1)[0]), "--no_local_rank"]
    check_kills_and_sigterm(
        tmp_path, ["deepspeed", *options, UNCHANGED / "with_deepspeed.py", "zero2"], updates=updates_per_step
    )


@pytest.mark.long
@pytest.mark.suite
def test_two_hosts_run_the_command_once_each_and_share_it_with_no_other_job(tmp_path: Path) -> None:
    place = "--nnodes $NNODES --node-rank $NODE_RANK --master-addr $MASTER_ADDR --master-port $MASTER_PORT"
    line = f"{shlex.join(TORCHRUN)} {place} --nproc-per-node 2 {shlex.join(map(str, CUSTOM_LOOP))}"
    faults, out = "backward:2,update:5,term:7", tmp_path / "job/out"
    more = {"script": "sh", "arguments": ("-c", line), "prefix": with_hooks(out, faults)}
    with suite(tmp_path / "suite") as hosts:
        # Only under a scheduler does SIGTERM to the command stop a job of the cluster.
        env = hosts.env | {"LSB_JOBID": "1"}
        for code in (143, 0):
            run = Run(out.parent, "--nnodes", "2", "--auto-resume", "--", env=env, **more)
            try:
                (out / "command.pid").write_text(str(run.process.pid))
                wait_for("a step", (out / "rank_0.jsonl").exists, 300)
                if code:
                    assert {node["used"] == node["slots"] for node in hosts.status()["coordinator"]["nodes"]} == {True}
                assert run.finish(600) == code, run.text()
                record_report(run)
            finally:
                run.close()
    plain = run_plainly(tmp_path / "plain", [*TORCHRUN, "--standalone", "--nproc-per-node", "4", *CUSTOM_LOOP])
    assert len(check_same_training(out, plain, ranks=4)) == 3


@pytest.mark.long
def test_trainings_in_turn_get_their_own_states_and_the_child_of_a_rank_gets_none(tmp_path: Path) -> None:
    in_shell(tmp_path, f"{ALONE} first && {ALONE} second child")
    assert steps_of(tmp_path, "first") == list(range(10))
    assert steps_of(tmp_path, "second") == [*range(6), *range(5, 10)]
    plain = run_plainly(tmp_path / "plain", ["sh", "-c", f"{ALONE} second && {ALONE} child"])
    for name in ("second", "child"):
        assert (tmp_path / "out" / name).read_text() == (plain / name).read_text()


@pytest.mark.long
def test_the_second_of_two_spawned_trainings_goes_on_from_its_own_state(tmp_path: Path) -> None:
    script = [LAUNCHED / "spawning.py", "fork", "2"]
    run_with_faults(tmp_path, "update:25", script)
    plain = run_plainly(tmp_path / "plain", [sys.executable, *script])
    for name in ("result.json", "result1.json"):
        assert (tmp_path / "out" / name).read_text() == (plain / name).read_text()
    assert len((tmp_path / "out/rank_0.jsonl").read_text().splitlines()) <= 3 * 18 + 1


@pytest.mark.long
def test_trainings_side_by_side_are_named_and_run_as_without_the_flag(tmp_path: Path) -> None:
    terminal = in_shell(tmp_path, f"{ALONE} one meet & {ALONE} another meet; wait")
    assert "because the command has several training runs at the same time" in terminal
    assert steps_of(tmp_path, "one") == steps_of(tmp_path, "another") == list(range(10))


def test_a_hang_of_a_launched_rank_is_found_and_its_log_says_where(tmp_path: Path) -> None:
    in_shell(
        tmp_path, f"{ALONE} only hang; true", "--env", "SEAMARK_DEADLOCK_TIMEOUT=3", "--env", "SEAMARK_WAIT_TIMEOUT=3"
    )
    assert steps_of(tmp_path, "only") == [*range(6), *range(5, 10)]
    assert "in happen" in next((tmp_path / "state").rglob("rank_0.log")).read_text()


def test_a_bug_fails_the_job_although_the_command_would_end_with_0(tmp_path: Path) -> None:
    terminal = in_shell(tmp_path, f"{ALONE} only bug; sleep 100", "--max-restarts", "0", code=1)
    assert "), which exited with code 1: ZeroDivisionError: a bug" in terminal
    assert "launched_programs" not in terminal


@pytest.mark.long
def test_a_start_that_fails_unseen_after_a_fault_is_no_success(tmp_path: Path) -> None:
    # A program that reads a pipe is restarted with its shell.
    terminal = in_shell(tmp_path, f"([ -e only.happened ] && mkdir once || echo | {ALONE} only kill) | cat")
    assert "ended with code 0, although the training that it had started has not come to its end" in terminal
    assert steps_of(tmp_path, "only") == [*range(6), *range(5, 10)]


@pytest.mark.long
def test_a_later_job_goes_on_although_the_script_gets_other_arguments(tmp_path: Path) -> None:
    line = f"{ALONE} only bug $$"
    in_shell(tmp_path, line, "--max-restarts", "0", code=1)
    assert "to start again, " in in_shell(tmp_path, line, "--max-restarts", "0", code=1)
    # Other arguments are an edit, which is judged by a whole step.
    assert steps_of(tmp_path, "only") == [*range(6), 4, 5]


def test_a_program_that_the_flag_cannot_reach_is_named(tmp_path: Path) -> None:
    terminal = in_shell(tmp_path, f"PYTHONPATH=. {ALONE} only")
    assert f"--auto-resume can't reach into '{sys.executable}" in terminal


SHOWS_ITSELF = """
import json, os, sys
print(json.dumps([sys.argv, sys.path[0], __file__, __name__, __spec__ and __spec__.name, sorted(globals())]))
print(json.dumps(sorted(name for name in os.environ if name.startswith(("RANK", "LOCAL_", "WORLD", "OMP_", "NODE_R")))))
"""


def test_a_program_below_a_worker_starts_as_under_python_and_has_no_rank(tmp_path: Path) -> None:
    (tmp_path / "out/sub").mkdir(parents=True)
    (tmp_path / "out/sub/shown.py").write_text(SHOWS_ITSELF)
    line = f"{sys.executable} sub/../sub/shown.py a; {sys.executable} -m sub.shown b; {sys.executable} archive"
    with zipfile.ZipFile(tmp_path / "out/archive", "w") as archive:
        archive.writestr("__main__.py", SHOWS_ITSELF)
    more = {"script": "sh", "arguments": ("-c", line), "quiet": False}
    prefix = ("env", "-C", str(tmp_path / "out"), "-u", "OMP_NUM_THREADS")
    with standalone(tmp_path, "--auto-resume", prefix=prefix, **more) as run:
        assert run.finish() == 0, run.text()
        found = [json.loads(line) for line in run.text().splitlines() if line.startswith("[")]
    plain = subprocess.run([*prefix, "sh", "-c", line], capture_output=True, text=True, check=True).stdout
    assert found[::2] == list(map(json.loads, plain.splitlines()))[::2]
    assert found[1::2] == [["NODE_RANK"]] * 3


DIES_AT_ONCE = """
import copy, os
from seamark._worker.activity import canaries; from seamark._worker.host import launched
os.environ = copy.deepcopy(os.environ)  # as Dataset.map of the package datasets does
launched.begin_training()
canaries.worker_page("").watch_unwrapped_loop(True)
print("shared:", canaries.worker_page("").shared, flush=True)
os.kill(os.getpid(), 9)
"""
BECOMES_A_RANK = """
import os, sys
from seamark._worker.host import launched
os.setuid(int(sys.argv[1]))
print("refused:", launched.begin_training() or "no", launched.rank_memory() is not None)
"""


def test_a_rank_that_dies_as_soon_as_it_has_joined_is_seen(tmp_path: Path) -> None:
    line = shlex.join([sys.executable, "-c", DIES_AT_ONCE]) + " >&2 | cat"
    with standalone(tmp_path, "--max-restarts", "0", script="sh", arguments=("-c", line)) as run:
        assert run.finish() == 1, run.text()
        assert "shared: True" in run.logs()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to be another user")
def test_a_process_of_another_user_gets_no_memory(tmp_path: Path) -> None:
    python = shlex.join([sys.executable, "-c", BECOMES_A_RANK])
    with standalone(tmp_path, script="sh", arguments=("-c", f"{python} 61001; {python} 0"), quiet=False) as run:
        assert run.finish() == 0, run.text()
        assert [line for line in run.text().splitlines() if line.startswith("refused:")] == [
            "refused: its process can't reach the job's memory (Permission denied) False",
            "refused: no True",
        ]
