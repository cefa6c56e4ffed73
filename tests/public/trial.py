"""Runs a training undisturbed, and then with a kill, a SIGTERM and the same command. Compares weights and files."""

import contextlib
import os
import re
import shlex
import shutil
import subprocess
import time
import zlib
from pathlib import Path

from public.trainings import TWO_RANKS, Training
from seamark.verifying.digests import digests_of
from seamark.verifying.output_files import contents_of
from support.curves import curves_in

STOPPED, LONGEST_RUN = 143, 900
OFFLINE = {"YOLO_OFFLINE": "true", "YOLO_AUTOINSTALL": "false", "HF_HUB_OFFLINE": "1", "WANDB_MODE": "disabled"}
OF_A_START = re.compile(r"\d[-_\d]{9,}(\.\d+)?")
"""A date in the name of a file."""


def run(home: Path, command: str, **variables) -> int:
    """All runs are in ``home/now``, because outputs may contain their own paths."""
    records, work = home / "now", home / "now/work"
    if not work.exists():
        shutil.copytree(home / "data", work / "data")
    paths = filter(None, [str(Path(__file__).with_name("site-packages")), os.environ.get("PYTHONPATH")])
    (records / "home").mkdir(exist_ok=True)
    variables |= {
        "PUBLIC_RECORDS": records,
        "HOME": records / "home",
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


def results(records: Path, curves: str) -> dict[str, object]:
    """The final weights of each rank, the names of the files, the numbers in these, and the points below ``curves``."""
    found = {path.name: path.read_text()[-40:] for path in records.glob("weights-*")}
    for path in sorted((records / "work").rglob("*")):
        name = OF_A_START.sub("DATE", str(path.relative_to(records / "work")))
        if path.is_file() and not name.startswith("data/") and ".tfevents." not in name:
            found[name] = found.get(name, 0) + 1
            found |= {key: digest.exact for key, digest in digests_of("file", f"{name}: ", numbers_in(path)).items()}
        elif curves and path.is_dir() and f"{name}/".startswith(f"{curves}/"):
            found |= {f"{name}: point {number}": point for number, point in enumerate(curves_in(path))}
    return found


def try_training(training: Training, home: Path) -> tuple[bool, str]:
    """Returns whether it is right, and a report. An undisturbed run that is in ``home`` already is used again."""
    plain, disturbed = home / "plain", home / "now"
    # This process imports the packages too, when it reads their checkpoints.
    os.environ.update(OFFLINE | dict.fromkeys(["YOLO_CONFIG_DIR", "KERAS_HOME", "PYSTOW_HOME"], str(home / "data")))
    shutil.rmtree(disturbed, ignore_errors=True)
    if not plain.exists():
        (home / "data").mkdir(parents=True, exist_ok=True)
        training.make_inputs(home / "data")
        if run(home, training.command):
            return False, f"fails without Seamark:\n{(disturbed / 'terminal').read_text()[-6000:]}"
        disturbed.rename(plain)
    passes = (plain / "passes").stat().st_size
    words = training.command.removeprefix("python ").replace(TWO_RANKS, "--nproc-per-node 2")
    shares = {"PUBLIC_KILL": training.kill, "PUBLIC_SIGTERM": training.sigterm}
    if training.moves:
        words = f"--checkpoint-dir {disturbed}/checkpoints --copy-outputs {words}"
        # Repeated passes count too.
        shares = {"PUBLIC_LAST_SNAPSHOT": 0.1, "PUBLIC_KILL": 0.49, "PUBLIC_SIGTERM": 1.05}
    failures = {name: int(share * passes) for name, share in shares.items()}
    command = f"seamark run --standalone --auto-resume --max-restarts 1 {words}"
    codes = [run(home, command, **failures)]
    if codes == [STOPPED]:
        if training.moves:
            shutil.rmtree(disturbed / "work")
            shutil.rmtree(disturbed / "home")
        codes.append(run(home, command))
    terminal = (disturbed / "terminal").read_text(errors="replace")
    notes = dict.fromkeys(
        re.findall(
            r"^note: (?!resuming from|the run keeps).*|warning: .*|resumed from .*",
            terminal,
            re.MULTILINE,
        )
    )
    expected, found = results(plain, training.curves), results(disturbed, training.curves)
    differing = [name for name in expected | found if expected.get(name) != found.get(name)]
    if training.named and training.named[1] in terminal:
        differing = [name for name in differing if training.named[0] not in name]
    repeated = (disturbed / "passes").stat().st_size - passes
    lines = [f"exit codes {codes}; {repeated} of {passes} backward passes repeated; {len(expected)} values", *notes]
    lines += [f"{name}: {found.get(name)} instead of {expected.get(name)}" for name in differing[:8]]
    has_resumed = (0.25 * passes if training.moves else 0) <= repeated < failures["PUBLIC_KILL"]
    return codes == [STOPPED, 0] and not differing and has_resumed, "\n  ".join(lines)
