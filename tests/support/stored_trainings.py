"""Trainings that a release has saved at a SIGTERM: ``tests/released/VERSION`` has them.

To store those of a new release, pin its commit in ``released.py``. If it has new kinds of training, add them to
``FIRST_RELEASE``, with a ``train.py`` in its folder. Then run this in ``tests``:

    python -m support.stored_trainings VERSION /srv/demo [KIND...]

``/srv/demo`` is a new directory to work in. The frameworks write its path into their checkpoints.
The training in a bucket needs SeaweedFS; its objects are stored as files.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
import zipfile
import zlib
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import pytest

from support.buckets import download, seaweedfs, upload
from support.released import RELEASED, released_wheel
from support.standalone import Standalone, standalone, wait_for

FIRST_RELEASE = {
    **dict.fromkeys(("track-ddp", "track-fsdp", "live-ddp", "live-fsdp"), "0.3.0"),
    **dict.fromkeys(("auto-resume-transformers", "auto-resume-lightning", "train", "fit"), "0.3.0"),
    "auto-resume-loop": "0.4.0",
    "auto-resume-bucket": "0.4.0",
    "auto-resume-divided": "0.7.0",
    "auto-resume-launcher": "0.7.0",
}
"""For each kind of training, the release whose ``train.py`` has it."""
STEPS = 20
IN_BUCKET = "auto-resume-bucket"
"""The kind whose checkpoint directory is a folder in a bucket, which is named after the working directory."""
BELOW_LAUNCHER = "auto-resume-launcher"
"""The kind whose ranks torchrun starts. Its run is named after the whole command, which therefore has no path."""
LAUNCHER = ("--", "torchrun", "--standalone", "--local-addr", "127.0.0.1")


def training(home: Path, kind: str, *variables: str, has_parent: bool = False) -> AbstractContextManager[Standalone]:
    """The script of this kind, with ``home`` as its working directory."""
    options = ["--auto-resume"] if kind.startswith("auto-resume") else []
    location = f"s3://bucket/{home.name}" if kind == IN_BUCKET else str(home / kind)
    # The frameworks of the first script have output directories of their own.
    if FIRST_RELEASE[kind] != "0.3.0":
        options += ["--checkpoint-dir", location]
    if has_parent:
        options += ["--resume-from", location]
    if kind == BELOW_LAUNCHER:
        options += LAUNCHER
    options += ["--nproc-per-node", "2"]
    home.mkdir(parents=True, exist_ok=True)
    shutil.copy(RELEASED / FIRST_RELEASE[kind] / "train.py", home)
    search_path = f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}"
    prefix = ("env", "--chdir", str(home), search_path, *variables)
    return standalone(home, *options, script=Path("train.py"), arguments=(kind,), prefix=prefix)


def server_for(kind: str) -> AbstractContextManager[object]:
    return seaweedfs() if kind == IN_BUCKET else nullcontext()


def steps_made(home: Path) -> int:
    path = home / "steps-0"
    return path.read_text().count("\n") if path.exists() else 0


def saved_step(directory: Path) -> int:
    """The newest checkpoint's step. After saving it at SIGTERM, a rank may have begun another step."""
    names = (re.match(r"(?:step_|snapshot_|checkpoint-)(\d+)", path.name) for path in directory.rglob("*"))
    return max(int(name[1]) for name in names if name)


def weights(home: Path) -> list[float]:
    return json.loads((home / "weights.json").read_text())


def check_stored_training(home: Path, version: str, kind: str, *, as_parent: bool = False) -> None:
    """The stored training resumes at its step, and ends with the weights of an undisturbed one."""
    stored = RELEASED / version / "stored"
    expected = json.loads((stored / f"{kind}.json").read_text())
    with server_for(kind):
        if kind == IN_BUCKET:
            upload(stored / kind, home.name)
        else:
            shutil.copytree(stored / kind, home / kind)
        with training(home, kind, has_parent=as_parent) as run:
            assert run.finish() == 0, run.text() + run.logs()
            assert ("this run starts from step" in run.text()) == as_parent
            # Since 0.6.0, a bucket also gives back the file that counts the steps.
            has_outputs = any((stored / kind).glob("*/outputs"))
            # With the script of 0.7.0, the number of a step lacks the first update: its 20 updates end in step 19.
            # That update runs again. A child keeps its line, because the parent's log with that line is not here.
            saved = expected["steps_made"] + (FIRST_RELEASE[kind] == "0.7.0" and not as_parent)
            assert 0 < steps_made(home) == STEPS - (0 if has_outputs else saved), run.text()
            if has_outputs:
                assert [(home / f"steps-{rank}").read_text() for rank in (0, 1)] == ["step\n" * STEPS] * 2, run.text()
    # The last bits differ between processors and versions of torch.
    assert weights(home) == pytest.approx(expected["final_weights"], abs=1e-5)


def stored_files(bucket: Path) -> dict[str, bytes]:
    """The files in the newest list of a copy of a bucket, read without Seamark's own code."""
    newest = max(bucket.glob("*/outputs/host-0/list-*"))
    files = {}
    for path, (kind, _, _, _, chunks, *_) in json.loads(zlib.decompress(newest.read_bytes()))["entries"].items():
        if kind == "file":
            contents = ((newest.parent / "data" / chunk).read_bytes() for chunk in chunks)
            files[path.removeprefix("./")] = b"".join(contents)
    return files


def check_stored_outputs(home: Path, version: str) -> None:
    """The run of ``logged.py`` resumes from the release's bucket, which gives back its log and its files."""
    stored = RELEASED / version
    script = Path(shutil.copy(stored / "logged.py", home))
    options = ("--nproc-per-node", "2", "--auto-resume", "--checkpoint-dir", "s3://bucket/x")
    prefix = ("env", "--chdir", str(home))
    with seaweedfs():
        upload(stored / "bucket-with-outputs", "x")
        with standalone(home, *options, script=script, arguments=(), prefix=prefix) as run:
            assert run.finish() == 0, run.text() + run.logs()
    assert "STEP 13" in run.logs()
    assert "STEP 12" not in run.logs()
    assert "RESULT 20 lines, 5 files, sum 6.113" in run.logs()
    rows = (home / "out/log.csv").read_text().splitlines()
    assert [int(row.split(",")[0]) for row in rows] == list(range(20))
    files = stored_files(stored / "bucket-with-outputs")
    assert files.keys() == {"half", "out/log.csv", "out/epoch-0.pt", "out/epoch-1.pt"}
    assert (home / "out/log.csv").read_bytes().startswith(files.pop("out/log.csv"))
    assert {path: (home / path).read_bytes() for path in files} == files


def store(version: str, kind: str, place: Path) -> None:
    """Stores what the release saves at a SIGTERM, and the weights that it computes without one."""
    whole, stopped, stored = place / kind / "whole", place / kind, RELEASED / version / "stored"
    release = f"PYTHONPATH={place / 'release'}"
    with training(whole, kind, release) as run:
        assert run.finish(300.0) == 0, run.text() + run.logs()
    with training(stopped, kind, release, "SLOW=1") as run:
        wait_for("the tenth step", lambda: steps_made(stopped) >= 10, 300.0)
        run.process.send_signal(signal.SIGTERM)
        run.finish()
    if kind == IN_BUCKET:
        download(stopped.name, stopped / kind)
    shutil.copytree(stopped / kind, stored / kind)
    expected = {"steps_made": saved_step(stopped / kind), "final_weights": weights(whole)}
    (stored / f"{kind}.json").write_text(json.dumps(expected) + "\n")
    print(f"{kind}: stopped after {expected['steps_made']} steps")


def main(version: str, place: Path, kinds: Iterable[str]) -> None:
    place.mkdir(parents=True)
    try:
        with zipfile.ZipFile(released_wheel(version)) as wheel:
            wheel.extractall(place / "release")
        for kind in kinds:
            with server_for(kind):
                store(version, kind, place)
    finally:
        shutil.rmtree(place)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]).absolute(), sys.argv[3:] or FIRST_RELEASE)
