"""Notes, saves, verdicts, bad steps and aborts arrive, whichever of ranks, agent and coordinator are of 0.6.0."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

from support.checkout import ROOT
from support.mixed_suites import DAEMONS, install, mixed
from support.standalone import Run, wait_for

pytestmark = [pytest.mark.suite, pytest.mark.timeout(400)]

TRAINING = """
import os, pathlib, time, torch, seamark
print("library", pathlib.Path(seamark.__file__).with_name("protocol").joinpath("cause_codes.py").exists())
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(60):
    optimizer.zero_grad()
    loss = model(torch.randn(8, 4)).square().mean()
    if step == 40 and os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0" and "SPOIL" in os.environ:
        loss = loss * float("nan")
    loss.backward()
    optimizer.step()
    time.sleep(0.02)
"""
TWO_NOTES = """
import pathlib, sys, time
from seamark._worker.connection.notices import tell_user
tell_user("the first note")
while not pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.05)
tell_user("the second note")
tell_user("the third note")
"""
OLD_PARTS = [(), ("client",), DAEMONS, ("agent",), ("coordinator",)]


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(tmp_path_factory.mktemp("release"), "0.6.0")


@pytest.mark.parametrize("old", OLD_PARTS, ids=lambda old: "-".join(old) or "none")
def test_each_kind_of_report_arrives(old: tuple[str, ...], release: Path, tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(TRAINING)
    with mixed(tmp_path / "s", release, old) as made:
        env = made.of_release() if "client" in old else made.env | {"PYTHONPATH": f"{ROOT}/client:{ROOT}/daemons"}

        def run(name: str, *options: str, code: int = 0) -> tuple[str, dict]:
            options = ("--auto-resume", "--checkpoint-dir", str(tmp_path / "saved"), *options)
            with closing(Run(tmp_path / name, *options, env=env, name=name, script=script, quiet=False)) as job:
                assert job.finish(120.0) == code, job.text() + made.logs()
                (status,) = (each for each in made.status()["coordinator"]["jobs"] if each["job"] == name)
                return job.text(), status

        text, status = run("spoiled", "--env", "SPOIL=1")
        assert f"library {'client' not in old}" in text
        assert "a bad step: " in text
        assert "Traceback" not in text
        assert status["checks"]["latest"], "the verdict on the resume"
        assert "step 60" in text, "the save"
        (incident,) = json.loads(made.command("why", "spoiled", "--json"))["incidents"]
        if "coordinator" not in old:
            assert incident["failures"][0]["cause"]["code"] == "bad step"

        text, _ = run("again")
        assert "note: this command has finished a run before" in text
        assert any(line.startswith("  ") and "--resume-from" in line for line in text.splitlines()), text

        text, _ = run("refused", "--resume-from", str(tmp_path / "s"), code=3)
        assert "asked for the end of the job: --resume-from" in text
        assert made.unread() == ""
        assert "dropped a frame" not in made.logs()


def test_notes_still_arrive_when_older_daemons_replace_those_that_started_the_rank(
    release: Path, tmp_path: Path
) -> None:
    script = tmp_path / "notes.py"
    script.write_text(TWO_NOTES)
    with mixed(tmp_path / "s", release, ()) as made:
        arguments = (str(tmp_path / "go"),)
        with closing(Run(tmp_path / "r", "--preload", "none", env=made.env, script=script, arguments=arguments)) as run:
            wait_for("the first note", lambda: "note: the first note" in run.text())
            made.become(DAEMONS)
            (tmp_path / "go").touch()
            assert run.finish() == 0, run.text() + made.logs()
            assert "note: the second note" in run.text()
            assert "note: the third note" in run.text()
