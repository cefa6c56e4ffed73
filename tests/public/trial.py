"""Runs a training undisturbed, and then with a kill and a SIGTERM or a lost host. Compares weights and files."""

import contextlib
import math
import os
import re
import shlex
import shutil
import signal
import subprocess
import time
import zlib
from collections.abc import Callable, Collection
from pathlib import Path

from public.in_use import Colleague
from public.trainings import TWO_RANKS, Training
from public.wandb_curves import wandb_points
from recipes.full_host import ROOM
from seamark._base.ladder import FALLS_BACK
from seamark._verifying.digests import digests_of
from seamark._verifying.output_files import contents_of
from support.curves import curves_in
from support.spot_machines import vanish
from support.wandb_server import QUIET_WANDB

STOPPED = 143
LOST = -signal.SIGKILL
LONGEST_RUN = 900
OFFLINE = QUIET_WANDB | {
    "YOLO_OFFLINE": "true",
    "YOLO_AUTOINSTALL": "false",
    "HF_HUB_OFFLINE": "1",
    "PYANNOTE_METRICS_ENABLED": "false",
}
DOWNLOADS = ("YOLO_CONFIG_DIR", "KERAS_HOME", "PYSTOW_HOME", "NLTK_DATA")
"""The variables that tell packages where their downloads are."""
OF_A_START = re.compile(r"\d[-_\d]{9,}(\.\d+)?|\d\d-\d\d-\d\d")
"""A date or a time in the name of a file."""
DATED_FOLDER = re.compile(r"\b\d{8}-\d{6}\b")
"""The date of an output folder, in the arguments that a trainer logs as text."""
NOT_COMPARED = re.compile(r"^data/|\.tfevents\.|(^|/)(wandb|__pycache__)/|(time|_per_second)\.png$")
"""Inputs, plots of durations, and the files of which each start has its own. The points in the last are compared."""
NOTES = re.compile(r"^note: (?!resuming from|the run keeps).*|warning: .*|resumed from .*", re.MULTILINE)
COPIES = 1.2
ROOM_FOR_ONE = re.compile(r"which need (\d+) MB and may take (\d+) MB: after a failure during a snapshot")
"""What the terminal says if the host has room for one copy, but not for two."""
PAUSE_SECONDS = 2.0
"""A large state has no snapshots until their memory is prepared, which may outlast these short trainings."""


def new_machine(training: Training, home: Path) -> None:
    """Leaves only the inputs in ``home/now``. All runs are there, because outputs may contain their own paths."""
    for name in ("work", "home"):
        shutil.rmtree(home / "now" / name, ignore_errors=True)
    (home / "now/home").mkdir(mode=0o700, parents=True)
    shutil.copytree(home / "data", home / "now/work/data")
    if training.project:
        shutil.copytree(training.project, home / "now/work", symlinks=True, dirs_exist_ok=True)


def run(home: Path, command: str, in_pause: Callable[[], None] = lambda: None, **variables) -> int:
    """Runs one job on the present machine, and returns its exit code."""
    records, work = home / "now", home / "now/work"
    paths = filter(None, [str(Path(__file__).with_name("site-packages")), os.environ.get("PYTHONPATH")])
    variables |= {
        "PUBLIC_RECORDS": records,
        "HOME": records / "home",
        "TMPDIR": records / "home",
        "XDG_RUNTIME_DIR": records / "home",
        "XDG_STATE_HOME": records / "home/.local/state",
        "XDG_CACHE_HOME": records / "home/.cache",
        "PYTHONPATH": os.pathsep.join(paths),
        "OMP_NUM_THREADS": 1,
    }
    env = os.environ | {name: str(value) for name, value in variables.items()}
    with (
        (records / "terminal").open("ab") as log,
        subprocess.Popen(
            shlex.split(command), cwd=work, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        ) as job,
    ):
        end = time.monotonic() + LONGEST_RUN
        while job.poll() is None:
            if (records / "pause").exists():
                in_pause()
                time.sleep(PAUSE_SECONDS)
                (records / "pause").unlink()
            if (records / "loss").exists():
                (records / "loss").unlink()
                vanish(str(records / "home"))
            if (records / "sigterm").exists() or time.monotonic() > end:
                (records / "sigterm").unlink(missing_ok=True)
                job.terminate()
                job.wait()
            with contextlib.suppress(subprocess.TimeoutExpired):
                job.wait(0.05)
    return job.returncode


def numbers_in(path: Path) -> dict[str, object]:
    """The numbers in a file. A shard of a distributed checkpoint and an array without a header count as bytes."""
    if path.suffix in (".distcp", ".npy"):
        return {"bytes": zlib.crc32(path.read_bytes())}
    return contents_of(path)


def results(records: Path, curves: str, of_others: Collection[str] = ()) -> dict[str, object]:
    """The final weights of each rank, the names of the files, the numbers in these, and the points of the curves."""
    found = {path.name: path.read_text()[-40:] for path in records.glob("weights-*")}
    for path in sorted((records / "work").rglob("*")):
        name = OF_A_START.sub("DATE", str(path.relative_to(records / "work")))
        is_compared = not NOT_COMPARED.search(name) and name not in of_others
        if path.is_symlink() and is_compared:
            found[f"{name}: target"] = path.readlink().name
        elif path.is_file() and is_compared:
            found[name] = found.get(name, 0) + 1
            found |= {key: digest.exact for key, digest in digests_of("file", f"{name}: ", numbers_in(path)).items()}
        elif curves and path.is_dir() and f"{name}/".startswith(f"{curves}/"):
            points = ((step, DATED_FOLDER.sub("DATE", text)) for step, text in curves_in(path))
            found |= {f"{name}: point {number}": point for number, point in enumerate(points)}
    return found | wandb_points(records / "work")


def shares_of_failures(training: Training) -> dict[str, float]:
    """The share of the backward passes that come before each event. Repeated passes count too."""
    if not training.moves:
        return {"PUBLIC_KILL": training.kill, "PUBLIC_SIGTERM": training.sigterm}
    long_rollback = {"PUBLIC_LAST_SNAPSHOT": 0.1, "PUBLIC_KILL": 0.49}
    if training.loses_host:
        return long_rollback | {"PUBLIC_CHECKPOINT": 1.02, "PUBLIC_LOSS": 1.2}
    return long_rollback | {"PUBLIC_SIGTERM": 1.05}


def run_with_failures(training: Training, home: Path, colleague: Colleague | None) -> tuple[list[int], int]:
    """Runs the jobs under Seamark. Returns their exit codes, and how many passes had run before the last job."""
    plain, disturbed = home / "plain", home / "now"
    passes = (plain / "passes").stat().st_size
    words = training.command.removeprefix("python ").replace(TWO_RANKS, "--nproc-per-node 2")
    if training.moves:
        words = f"--checkpoint-dir {disturbed}/checkpoints --copy-outputs {words}"
    failures = {name: int(share * passes) for name, share in shares_of_failures(training).items()}
    command = f"seamark run --standalone --auto-resume --max-restarts 1 {words}"

    def run_job(pauses: list[int], **variables) -> int:
        if not colleague:
            return run(home, command, **variables)
        variables[ROOM] = math.ceil(COPIES * state_megabytes(training, plain))
        variables["PUBLIC_PAUSES"] = " ".join(map(str, pauses))
        colleague.move_in()
        code = run(home, command, colleague.work, **variables)
        colleague.check_after_job()
        return code

    new_machine(training, home)
    (disturbed / "passes").touch()
    # The second pause is in the steps that the kill repeats.
    codes = [run_job([int(share * passes) for share in (0.06, 0.3, 0.8)], **failures)]
    earlier_passes = (disturbed / "passes").stat().st_size
    if codes[0] in (STOPPED, LOST):
        if training.moves:
            new_machine(training, home)
        codes.append(run_job([earlier_passes + 3]))
    return codes, earlier_passes


def state_megabytes(training: Training, plain: Path) -> float:
    """The size of one copy of the state."""
    return training.state_megabytes or max(map(int, (plain / "state").read_text().split())) / 2**20


def judge_room(terminal: str) -> tuple[bool, str]:
    """Returns whether the limit has left the host only one copy, and a line for the report."""
    if not (room := ROOM_FOR_ONE.search(terminal)):
        return False, "the host has not had room for exactly one copy: use a larger model, or set state_megabytes"
    state = int(room[1]) / 2
    return True, f"the state has {state:.0f} MB, and the host has room for {int(room[2]) / state:.2f} copies"


def try_training(training: Training, home: Path) -> tuple[bool, str]:
    """Returns whether it is right, and a report. An undisturbed run that is in ``home`` already is used again."""
    plain, disturbed = home / "plain", home / "now"
    colleague = Colleague(disturbed) if training.moves and training.crowded else None
    # This process imports the packages too, when it reads their checkpoints.
    os.environ.update(OFFLINE | dict.fromkeys(DOWNLOADS, str(home / "data")))
    os.environ["WANDB_MODE"] = "offline" if colleague else "disabled"
    shutil.rmtree(disturbed, ignore_errors=True)
    if not plain.exists():
        (home / "data").mkdir(parents=True, exist_ok=True)
        training.make_inputs(home / "data")
        new_machine(training, home)
        if run(home, training.command, PUBLIC_MEASURES=1):
            return False, f"fails without Seamark:\n{(disturbed / 'terminal').read_text()[-6000:]}"
        disturbed.rename(plain)
    codes, earlier_passes = run_with_failures(training, home, colleague)
    terminal = (disturbed / "terminal").read_text(errors="replace")
    expected = results(plain, training.curves)
    found = results(disturbed, training.curves, colleague.names if colleague else ())
    differing = [name for name in expected | found if expected.get(name) != found.get(name)]
    passes = (plain / "passes").stat().st_size
    repeated = (disturbed / "passes").stat().st_size - passes
    killed_pass = int(shares_of_failures(training)["PUBLIC_KILL"] * passes)
    resumed_pass = earlier_passes - repeated
    has_resumed = resumed_pass > killed_pass if training.loses_host else repeated < killed_pass
    has_resumed = has_resumed and repeated >= (0.25 * passes if training.moves else 0)
    falls = [words for words in FALLS_BACK.values() if words in terminal]
    is_right = codes == [LOST if training.loses_host else STOPPED, 0] and not differing and has_resumed and not falls
    lines = [
        f"exit codes {codes}; {repeated} of {passes} backward passes repeated; "
        f"the last job began after pass {resumed_pass}; "
        f"{len(differing)} of {len(expected)} values differ"
    ]
    if colleague:
        is_tight, room = judge_room(terminal)
        is_right = is_right and is_tight and not colleague.harm
        lines += [room, *sorted(colleague.harm)]
    lines += [*falls, *dict.fromkeys(NOTES.findall(terminal))]
    lines += [f"{name}: {found.get(name)} instead of {expected.get(name)}" for name in differing[:8]]
    if not is_right:
        lines.append(f"the end of the terminal:\n{terminal[-6000:]}")
    return is_right, "\n  ".join(lines)
