"""Streams that outlast a training, and the lines of a rank's children. One rank, without daemons."""

import gzip

import pytest

from seamark._base.environment import CHECKPOINT_DIR
from support.proofs import cases
from support.trials import ABORTED, KILLED, read, write

IN_TURN = """\
import gzip, os, torch
from parts import build, finish, update
from seamark._base import ladder

ladder.LONGEST_REPLAY = {longest}
with gzip.open("rows.gz", "wt") as rows, open("log.txt", "a") as log:
    for fold in range(3):
        model, optimizer = build()
        for step in range(4):
            loss = update(optimizer, model(torch.randn(4, 4)).square().mean())
            print(fold, step, loss, file=rows)
            print(fold, step, loss, file=log, flush=True)
    torch.no_grad()(model[0])(torch.ones(4))
finish(model)
torch.no_grad()(model[0])(torch.ones(4))
"""
IN_THIRD_FOLD, AFTER_LAST_FOLD, AFTER_CLOSING = 21, 25, 26


def run_plainly(trial, out, script):
    plain = out.with_name("plain")
    assert trial(plain, script, resumes=False) == 0, read(plain)
    return plain


@pytest.mark.parametrize(
    ("kill_at", "longest"), [(IN_THIRD_FOLD, 3600), (AFTER_LAST_FOLD, 3600), (AFTER_CLOSING, 0)], ids=str
)
def test_a_stream_has_the_rows_of_all_trainings(trial, tmp_path, script, kill_at, longest):
    script.write_text(IN_TURN.format(longest=longest))
    out = tmp_path / "run"
    assert [trial(out, script, kill_at=kill_at), trial(out, script)] == [KILLED, 0], read(out)
    plain = run_plainly(trial, out, script)
    wanted = gzip.decompress((plain / "rows.gz").read_bytes())
    assert [gzip.decompress(path.read_bytes()) for path in out.glob("rows.gz*")] == [wanted], read(out)
    assert all(read(out, name) == read(plain, name) for name in ("log.txt", "result")), read(out)


def test_a_job_stops_if_it_can_not_replay_the_ended_training_of_a_stream(trial, tmp_path, script):
    script.write_text(IN_TURN.format(longest=0))
    out = tmp_path / "run"
    assert trial(out, script, kill_at=AFTER_LAST_FOLD) == KILLED
    first = (out / "rows.gz").read_bytes()
    assert trial(out, script) == ABORTED, read(out)
    assert [path.read_bytes() for path in out.glob("rows.gz*")] == [first]


def test_a_dated_log_keeps_its_first_name_on_a_host_that_lacks_it(trial, tmp_path, script):
    write(script, "log = open(f'log-{time.time_ns()}.csv', 'x')", step="print(epoch, step, file=log, flush=True)")
    out = tmp_path / "run"
    variables = {CHECKPOINT_DIR: str(tmp_path / "saves")}
    assert trial(out, script, kill_at=3, variables=variables) == KILLED
    (first,) = out.glob("log-*")
    first.unlink()
    assert [trial(out, script, kill_at=at, variables=variables) for at in (9, 0)] == [KILLED, 0], read(out)
    assert list(out.glob("log-*")) == [first]
    assert first.read_text().endswith("".join(f"{step // 4} {step % 4}\n" for step in range(1, 12)))


CHILDREN = {
    "fork with the open file": "os.wait() if os.fork() else (print('child', n, file=log, flush=True), os._exit(0))",
    "fork that opens it": "os.wait() if os.fork() else (add(n), os._exit(0))",
    "subprocess with the open file": "subprocess.run(['echo', 'child', str(n)], stdout=log)",
    "subprocess with a new file": "subprocess.run(['echo', 'child', str(n)], stdout=open('log.txt', 'a'))",
}
ADD = "def add(n):\n    with open('log.txt', 'a') as file:\n        print('child', n, file=file)\n"


@pytest.mark.proof
@pytest.mark.parametrize("child", cases(CHILDREN))
def test_the_lines_of_a_child_are_there_once(trial, tmp_path, script, child):
    set_up = f"import subprocess\n{ADD}" + "log = open('log.txt', 'a')" * ("open file" in child)
    write(script, set_up, step=f"n = 4 * epoch + step; {CHILDREN[child]}; torch.no_grad()(model[0])(torch.ones(4))")
    out = tmp_path / "run"
    assert trial(out, script, kill_at=18) == KILLED
    with (out / "log.txt").open("a") as log:
        print("a note", file=log)
    assert trial(out, script) == 0, read(out)
    assert sorted(read(out, "log.txt").splitlines()) == sorted(["a note", *(f"child {n}" for n in range(12))])
    assert not list(out.glob("log.txt.*"))
    assert "falls back" not in read(out)


WITH_WORKERS = f"""\
import torch
from parts import Noisy, build, finish, update
{ADD}

class Logged(Noisy):
    def __getitem__(self, index):
        add(index)
        return super().__getitem__(index)


model, optimizer = build()
for epoch in range(2):
    for batch in torch.utils.data.DataLoader(Logged(), 4, num_workers=2):
        update(optimizer, model(batch).square().mean())
finish(model)
"""


def test_the_lines_of_a_loaders_workers_are_there_once(trial, tmp_path, script):
    script.write_text(WITH_WORKERS)
    out = tmp_path / "run"
    assert [trial(out, script, kill_at=27), trial(out, script)] == [KILLED, 0], read(out)
    plain = run_plainly(trial, out, script)
    assert sorted(read(out, "log.txt").splitlines()) == sorted(read(plain, "log.txt").splitlines()), read(out)
    assert read(out, "result") == read(plain, "result")
