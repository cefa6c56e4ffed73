"""What the census finds in unchanged scripts on one rank, and that they end as without a kill. The kills are real."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from seamark._base.ladder import Rung
from support.proofs import cases
from support.trials import KILLED, SCRIPTS, read, tree

PROGRAM = SCRIPTS / "beside_the_loop.py"
OBSTACLES = {
    "bound_next": ("the position of the iterator take", Rung.REPLAY),
    "bound_next_of_each_epoch": ("the position of the iterator take", Rung.ANCHOR),
    "cycle_through_map": ("the position of the iterator sources[0]", Rung.REPLAY),
    "slices_of_one_count": ("the position of the iterator loader.numbers", Rung.REPLAY),
    "thread_feeds": ("the thread or process whose items", Rung.REPLAY),
    "thread_of_each_epoch_feeds": ("the thread or process whose items", Rung.ANCHOR),
    "child_feeds": ("the thread or process whose items", Rung.REPLAY),
    "polled_queue_feeds": ("the thread or process whose items", Rung.REPLAY),
    "simple_queue_feeds": ("the items that reach the loop through batches", Rung.REPLAY),
    "thread_fills_a_list": ("the items that reach the loop through stock.batches", Rung.REPLAY),
    "headers_share_a_queue": ("the items that reach the loop through batches", Rung.REPLAY),
    "program_feeds": ("the position in child.stdout", Rung.REPLAY),
    "pool_loads_ahead": ("the result of the pool's task in coming", Rung.REPLAY),
    "stream_of_run": ("the file seen.bz2", Rung.REPLAY),
    "stream_of_each_epoch": ("the file seen-0.bz2", Rung.ANCHOR),
}
HARMLESS = [
    "dunder_next", "idle_iterators", "generator_in_a_variable", "prefetching_thread", "workers_and_bar", "monitor",
    "requests_and_answers", "pool_saves", "thread_saves", "child_saves", "queue_of_saves", "task_of_each_step",
    "accumulated_from_a_prefetcher", "monitor_and_logger", "one_header_reads_a_queue",
]  # fmt: skip


def obstacles_at_kill(trial, home: Path, variant: str, moment: int) -> list[list]:
    """Returns the obstacles of a run that is killed once, after checking that it ends with the files of a plain run."""
    plain, out = home / "plain", home / "out"
    assert trial(plain, PROGRAM, variant, resumes=False) == 0, read(plain)
    assert trial(out, PROGRAM, variant, kill_at=moment) == KILLED, read(out)
    obstacles = json.loads(read(home, "obstacles").splitlines()[-1])
    assert trial(out, PROGRAM, variant) == 0, read(out)
    assert tree(out) == tree(plain), (obstacles, read(out))
    return obstacles


@pytest.mark.proof
@pytest.mark.parametrize("variant", cases(OBSTACLES))
def test_an_obstacle_gets_the_highest_rung_that_is_right(trial, tmp_path: Path, variant: str) -> None:
    name, rung = OBSTACLES[variant]
    obstacles = obstacles_at_kill(trial, tmp_path, variant, 15)
    assert all(cause.startswith(name) for cause, *_ in obstacles), obstacles
    assert max(found for _, found, _ in obstacles) == rung, obstacles


@pytest.mark.proof
@pytest.mark.parametrize("variant", cases(["bound_next", "thread_feeds", "stream_of_run"]))
def test_the_first_snapshot_has_had_its_census(trial, tmp_path: Path, variant: str) -> None:
    obstacles_at_kill(trial, tmp_path, variant, 3)


@pytest.mark.proof
@pytest.mark.parametrize("variant", cases(HARMLESS))
def test_what_a_resume_restores_or_does_not_need_is_no_obstacle(trial, tmp_path: Path, variant: str) -> None:
    assert obstacles_at_kill(trial, tmp_path, variant, 15) == []
    assert "resumed from step" in read(tmp_path / "out")


def test_all_kinds_at_once_cost_one_replay(trial, tmp_path: Path) -> None:
    assert len({cause for cause, *_ in obstacles_at_kill(trial, tmp_path, "all_at_once", 15)}) == 3
    assert read(tmp_path / "out").count("falls back") == 1


LIGHTNING = """\
import lightning, torch
from parts import Noisy, build, finish
from torch.utils.data import DataLoader

class Learner(lightning.LightningModule):
    def on_train_epoch_start(self):
        self.unlabelled = iter(DataLoader(Noisy(40).rows, 4))

    def training_step(self, batch, index):
        return self.model(batch + next(self.unlabelled)).square().mean()

    def configure_optimizers(self):
        return optimizer

learner = Learner()
learner.model, optimizer = build()
options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
lightning.Trainer(max_epochs=3, **options).fit(learner, DataLoader(Noisy(16), 4))
finish(learner.model)
"""
TRACK = """\
import seamark, torch
from parts import Noisy, build, finish, update

model, optimizer = build()
batches = iter(Noisy(48).rows.split(4))
for step in seamark.track("state", model=model, optimizer=optimizer).steps(12):
    update(optimizer, model(next(batches)).square().mean())
finish(model)
"""


@pytest.mark.parametrize(
    ("text", "line"),
    [
        pytest.param(LIGHTNING, "Learner.unlabelled, so a failure would repeat the epoch", marks=pytest.mark.long),
        (TRACK, "batches, so a failure would"),
    ],
    ids=["lightning", "track"],
)
def test_an_iterator_beside_the_loaders_is_found(trial, tmp_path: Path, script: Path, text: str, line: str) -> None:
    script.write_text(text)
    plain, out, is_automatic = tmp_path / "plain", tmp_path / "out", text is LIGHTNING
    assert trial(plain, script, resumes=False) == 0, read(plain)
    assert trial(out, script, kill_at=15, resumes=is_automatic) == KILLED, read(out)
    assert f"the position of the iterator {line}" in read(out)
    assert trial(out, script, resumes=is_automatic) == 0, read(out)
    assert read(out, "result") == read(plain, "result"), read(out)
