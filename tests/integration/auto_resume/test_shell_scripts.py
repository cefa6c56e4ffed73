"""A failure restarts the program that trains, and the shell script around it goes on."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from support.launchers import LAUNCHED, run_plainly, run_with_faults
from support.standalone import standalone, wait_for
from support.suite import free_ports
from support.unchanged_scripts import CUSTOM_LOOP, check_same_training

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

PYTHON = shlex.quote(sys.executable)
TRAIN = f"{PYTHON} {shlex.quote(str(LAUNCHED / 'printing.py'))}"
JOINS = """
import os, sys, time
from seamark._worker.host import launched
exec(os.environ.get("BEFORE", ""))
launched.begin_training()
with open("seen", "a") as seen:
    print("set", launched.set_number(), "in generation", os.environ["SEAMARK_GENERATION"], file=seen)
exec(sys.argv[1])
"""
RANK = f"{PYTHON} joins.py"
DIES_ONCE = """'os.environ["SEAMARK_GENERATION"] == "0" and os.kill(os.getpid(), 9)'"""


def job(home: Path, line: str, *options: str):
    (out := home / "out").mkdir(exist_ok=True)
    (out / "joins.py").write_text(JOINS)
    more = {"script": "bash", "arguments": ("-c", line), "prefix": ("env", "-C", str(out)), "quiet": False}
    return standalone(home, "--auto-resume", "--preload", "none", *options, "--", **more)


def run_job(home: Path, line: str, *options: str, code: int = 0) -> str:
    with job(home, line, *options) as run:
        (run.out / "command.pid").write_text(str(run.process.pid))
        assert run.finish(300) == code, run.text() + run.logs()
        return run.text()


def lines_of(home: Path, name: str) -> list[str]:
    return (home / "out" / name).read_text().splitlines()


def test_the_shell_runs_once_and_its_later_output_reaches_the_terminal(tmp_path: Path) -> None:
    line = f"echo begin >> shell; {RANK} 0; {RANK} {DIES_ONCE} | cat; {RANK} 0; echo end | tee -a shell; exit 0"
    assert "\nend\n" in run_job(tmp_path, line)
    assert lines_of(tmp_path, "shell") == ["begin", "end"]
    sets = [(1, 0), (2, 0), (2, 1), (3, 1)]
    assert lines_of(tmp_path, "seen") == [f"set {number} in generation {generation}" for number, generation in sets]


def test_a_restarted_program_that_fails_in_its_setup_is_not_passed_over(tmp_path: Path) -> None:
    before = """BEFORE='assert os.environ["SEAMARK_GENERATION"] != "1"'"""
    run_job(tmp_path, f"echo begin >> shell; {before} {RANK} {DIES_ONCE}; echo $? >> shell")
    assert lines_of(tmp_path, "shell") == ["begin", "0"]
    assert lines_of(tmp_path, "seen") == ["set 1 in generation 0", "set 1 in generation 2"]


def test_a_file_on_standard_input_is_read_again(tmp_path: Path) -> None:
    before = """BEFORE='print(input(), file=open("read", "a"), flush=True)'"""
    run_job(tmp_path, f"echo word >> words; {before} {RANK} {DIES_ONCE} < words; true")
    assert lines_of(tmp_path, "words") == ["word"]
    assert lines_of(tmp_path, "read") == ["word", "word"]


@pytest.mark.parametrize(
    "before",
    ["echo |", f"""{PYTHON} -c 'import subprocess; print(subprocess.Popen(["sleep", "600"]).pid)' > server;"""],
    ids=["pipe", "server"],
)
def test_the_whole_command_runs_again_if_its_program_can_not(tmp_path: Path, before: str) -> None:
    end = "[ ! -e server ] || kill $(cat server); echo end >> shell"
    run_job(tmp_path, f"echo begin >> shell; {before} {RANK} {DIES_ONCE}; {end}")
    assert lines_of(tmp_path, "shell") == ["begin", "begin", "end"]


def test_programs_that_do_not_train_end_as_under_a_plain_shell(tmp_path: Path) -> None:
    waits = "import signal, sys, time; signal.signal(15, lambda *_: sys.exit(9)); open('ready', 'w'); time.sleep(600)"
    line = f"""
        {PYTHON} -c 'raise SystemExit(5)'; echo $? >> codes
        {PYTHON} -c 'import os; os.kill(os.getpid(), 11)'; echo $? >> codes
        echo word | {PYTHON} -c 'print(input().upper())' >> codes
        for number in 15 9; do
            {PYTHON} -c "{waits}" &
            until [ -e ready ]; do sleep 0.05; done
            rm ready; kill -$number $!; wait $!; echo $? >> codes
        done
        exit 7
    """
    assert "exited with code 7" in run_job(tmp_path, f"ulimit -c 0; {line}", "--max-restarts", "0", code=1)
    subprocess.run(["bash", "-c", f"ulimit -c 0; {line}"], cwd=tmp_path, check=False)
    assert lines_of(tmp_path, "codes") == (tmp_path / "codes").read_text().splitlines()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
def test_a_stop_reaches_the_rank_once_and_the_trap_of_the_shell(tmp_path: Path, number: signal.Signals) -> None:
    handler = 'lambda *_: (print("got it", file=open("got", "a"), flush=True), time.sleep(1), sys.exit(1))'
    before = f"BEFORE='import signal; signal.signal({number.value}, {handler})'"
    trap = "trap " + shlex.quote(f"sleep 0.5 && {PYTHON} -c 'print(\"done\")' > trapped; exit 1") + " INT TERM"
    with job(tmp_path, f"{trap}; {before} {RANK} 'time.sleep(600)'; sleep 600") as run:
        wait_for("the rank", (run.out / "seen").exists)
        run.process.send_signal(number)
        assert run.finish() == 128 + number, run.text()
    assert lines_of(tmp_path, "got") == ["got it"]
    assert lines_of(tmp_path, "trapped") == ["done"]


def test_a_program_in_the_background_is_restarted_and_outlives_the_job(tmp_path: Path) -> None:
    serves = "import time; print(1, file=open('served', 'a'), flush=True); time.sleep(600)"
    waits = "until [ $(cat served | wc -l) = {} ]; do sleep 0.05; done"
    line = f'{PYTHON} -c "{serves}" & {waits.format(1)}; {RANK} {DIES_ONCE}; {waits.format(2)}; echo $! > ended'
    with job(tmp_path, line) as run:
        assert run.finish() == 0, run.text()
        assert time.time() - (tmp_path / "out/ended").stat().st_mtime < 5
        server = psutil.Process(int((tmp_path / "out/ended").read_text()))
        assert server.status() != psutil.STATUS_ZOMBIE
        server.terminate()


def test_nothing_of_the_shell_is_left_if_its_fork_server_is_killed(tmp_path: Path) -> None:
    with job(tmp_path, f"sleep 600 & {RANK} 'time.sleep(600)' | cat") as run:
        wait_for("the rank", (run.out / "seen").exists)
        os.kill(run.keeper().pid, signal.SIGKILL)
        run.process.terminate()
        assert run.finish() == 143, run.text()


TORCHRUN = f"{PYTHON} -m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"


def steps_in(home: Path, name: str) -> list[str]:
    """A log's lines, of which a resume may have repeated one."""
    lines = lines_of(home, name)
    assert len(lines) <= len(set(lines)) + 2, lines
    return list(dict.fromkeys(lines))


@pytest.mark.long
def test_a_later_job_leaves_out_a_finished_training_and_restores_the_logs(tmp_path: Path) -> None:
    line = f"{TRAIN} first SIGKILL | tee first.log; {TRAIN} second SIGTERM > second.log"
    run_job(tmp_path, line, code=143)
    weights = (tmp_path / "out/first.pt").read_bytes()
    assert "has finished training 1 of this command, which is left out" in " ".join(run_job(tmp_path, line).split())
    assert (tmp_path / "out/first.pt").read_bytes() == weights
    assert lines_of(tmp_path, "results") == ["first", "second"]
    for name in ("first", "second"):
        assert steps_in(tmp_path, f"{name}.log") == [f"{name} {step}" for step in range(10)]
    assert not list(tmp_path.rglob("_seamark*"))


@pytest.mark.long
@pytest.mark.parametrize("remover", ["shell", "user"])
def test_a_finished_training_runs_again_only_if_the_user_removes_its_file(tmp_path: Path, remover: str) -> None:
    line = f"rm -f only.pt; {TRAIN} only; test -e succeeds"
    run_job(tmp_path, line, "--max-restarts", "0", code=1)
    (tmp_path / "out/succeeds").touch()
    if remover == "user":
        (tmp_path / "out/only.pt").unlink()
    assert ("left out" in " ".join(run_job(tmp_path, line).split())) == (remover == "shell")
    assert (tmp_path / "out/only.pt").exists()


@pytest.mark.long
def test_all_ranks_of_a_launcher_leave_out_a_finished_training(tmp_path: Path) -> None:
    script = shlex.quote(str(LAUNCHED / "printing.py"))
    line = f"{TORCHRUN} {script} first && {TRAIN} second SIGTERM"
    run_job(tmp_path, line, code=143)
    terminal = " ".join(run_job(tmp_path, line).split())
    assert "first 0" not in terminal
    assert "second 0" not in terminal
    assert lines_of(tmp_path, "results") == ["first", "second"]


EPOCHS = """
import ctypes, os, signal, sys, time, torch
libc = ctypes.CDLL(None)
libc.srand48(1)
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
os.makedirs("epochs", exist_ok=True)
for epoch in range(6):
    for step in range(4):
        scale = libc.lrand48() / 2**30 if "native" in sys.argv else 1
        optimizer.zero_grad()
        (scale * model(torch.randn(2, 4)).square().mean()).backward()
        optimizer.step()
        if (epoch, step) == (3, 2) and os.system("mkdir ../happened 2>/dev/null") == 0:
            pid = os.getpid() if sys.argv[1] == "SIGKILL" else int(open("../command.pid").read())
            os.kill(pid, signal.Signals[sys.argv[1]])
            time.sleep(3)
    with open(f"epochs/{epoch}.txt", "w") as file:
        print(model.weight.tolist(), file=file)
"""


def epochs_in(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in folder.glob("work/epochs/*")}


def epochs_line(home: Path, arguments: str) -> tuple[str, dict[str, str]]:
    """Returns a command that clears its output, and what it writes under plain bash."""
    (script := home / "epochs.py").write_text(EPOCHS)
    (other := home / "prepares.py").touch()
    line = (
        f"mkdir -p work; cd work; {PYTHON} {other}; rm -rf epochs; {PYTHON} {script} {arguments}; echo $? >> ../codes"
    )
    (home / "plain/happened").mkdir(parents=True)
    subprocess.run(["bash", "-c", line], cwd=home / "plain", check=True)
    return line, epochs_in(home / "plain")


@pytest.mark.long
def test_a_later_job_restores_what_the_shell_removes_and_not_what_the_user_has(tmp_path: Path) -> None:
    line, wanted = epochs_line(tmp_path, "SIGTERM")
    run_job(tmp_path, line, code=143)
    (tmp_path / "out/work/epochs/1.txt").unlink()
    del wanted["1.txt"]
    assert "falls back" not in " ".join(run_job(tmp_path, line).split())
    assert epochs_in(tmp_path / "out") == wanted
    assert not list(tmp_path.rglob("_seamark*"))


@pytest.mark.long
def test_a_fall_is_no_failure_and_the_shell_does_not_notice_it(tmp_path: Path) -> None:
    line, wanted = epochs_line(tmp_path, "SIGKILL native")
    terminal = " ".join(run_job(tmp_path, line, "--max-restarts", "1").split())
    assert terminal.count("falls back to a replay") == 1, terminal
    assert epochs_in(tmp_path / "out") == wanted
    assert lines_of(tmp_path, "codes") == ["0"]


@pytest.mark.long
def test_a_refusal_ends_the_job_with_its_code_and_keeps_the_files(tmp_path: Path) -> None:
    line, wanted = epochs_line(tmp_path, "SIGTERM")
    run_job(tmp_path, line, code=143)
    before = epochs_in(tmp_path / "out")
    (tmp_path / "epochs.py").write_text(EPOCHS.replace("lr=0.01", "lr=0.02"))
    assert "--accept-difference" in run_job(tmp_path, line, code=3)
    assert epochs_in(tmp_path / "out") == before
    (tmp_path / "epochs.py").write_text(EPOCHS)
    run_job(tmp_path, line)
    assert epochs_in(tmp_path / "out") == wanted


@pytest.mark.parametrize("launcher", [pytest.param("mp.spawn", marks=pytest.mark.long), "accelerate"])
def test_the_ranks_of_a_launcher_below_the_shell_resume_after_a_kill(tmp_path: Path, launcher: str) -> None:
    command = f"{PYTHON} {LAUNCHED / 'spawning.py'} spawn"
    if launcher == "accelerate":
        options = f"--multi_gpu --num_processes 2 --main_process_port {free_ports(1)[0]}"
        command = f"{Path(sys.executable).with_name('accelerate')} launch {options} {shlex.join(map(str, CUSTOM_LOOP))}"
    shell = ["bash", "-c", f"echo begin >> shell; {command}; echo $? >> shell"]
    run_with_faults(tmp_path, "backward:8", shell)
    assert lines_of(tmp_path, "shell") == ["begin", "0"]
    check_same_training(tmp_path / "out", run_plainly(tmp_path / "plain", shell))
