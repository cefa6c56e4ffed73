"""Loops in installed packages, and the ways of training that such packages have."""

import textwrap
from pathlib import Path

import pytest

from seamark._auto.loops import packages
from support.proofs import cases
from support.trials import ABORTED, KILLED, notes, read

SET_UP = """\
import csv, ctypes, random, threading, time
import torch
from torch.utils.data import DataLoader

torch.manual_seed(0), random.seed(0)
model, seen = torch.nn.Linear(4, 1), []

def train_step(optimizer, batch):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()

def new_optimizer():
    return torch.optim.Adam(model.parameters())
"""
ENDLESS = """
    class Mixing(torch.utils.data.Dataset):
        def __init__(self):
            self.rows, self.cache = torch.randn(14, 4), []
        def __len__(self):
            return 14
        def __getitem__(self, index):
            self.cache = [*self.cache[-5:], self.rows[index].repeat(30_000)]
            return self.rows[index] + random.choice(self.cache)[:4] + random.random()
    class Repeating:
        def __init__(self, sampler):
            self.sampler = sampler
        def __iter__(self):
            while True:
                yield from self.sampler
    class Endless(DataLoader):
        def __init__(self):
            super().__init__(Mixing(), 2, shuffle=True, num_workers=WORKERS, generator=GENERATOR)
            vars(self)["batch_sampler"] = Repeating(self.batch_sampler)
            self.iterator = super().__iter__()
        def __len__(self):
            return 7
        def __iter__(self):
            for _ in range(7):
                yield next(self.iterator)
    def fit():
        optimizer, loader = new_optimizer(), Endless()
        for epoch in range(4):
            for batch in loader:
                train_step(optimizer, batch)
"""
LOOP = """
    def fit():
        optimizer = new_optimizer()
        for step in range(24):
            train_step(optimizer, torch.randn(2, 4))
"""
TRAININGS = {
    "endless loader": ENDLESS.replace("WORKERS", "0").replace("GENERATOR", "torch.Generator()"),
    "endless loader with workers": ENDLESS.replace("WORKERS", "2").replace("GENERATOR", "None"),
    "rollout buffer": """
    class Buffer:
        def batches(self):
            yield from self.rows[torch.randperm(8)].split(2)
    def fit():
        optimizer, buffer = new_optimizer(), Buffer()
        for round in range(3):
            buffer.seen_by_callbacks = globals()
            buffer.rows = model(torch.randn(8, 4)).detach().repeat(1, 4)
            for epoch in range(2):
                for batch in buffer.batches():
                    train_step(optimizer, batch)
    """,
    "inner loop of one iteration": """
    def fit():
        optimizer = new_optimizer()
        while len(seen) < 24:
            seen.append(random.random())
            for step in range(1):
                train_step(optimizer, torch.randn(2, 4) * seen[-1])
    """,
    "update by hand": """
    def fit():
        velocity = [torch.zeros_like(weight) for weight in model.parameters()]
        for i in range(4):
            for j in range(6):
                model.zero_grad()
                for part in range(2):
                    model(torch.randn(2, 4)).square().mean().backward()
                for weight, speed in zip(model.parameters(), velocity):
                    weight.data -= 0.01 * speed.mul_(0.9).add_(weight.grad)
    """,
    "timer, tensor subclass and lazy csv writer": """
    class Loss(torch.Tensor):
        pass
    def fit():
        optimizer, start, elapsed, writer, total = new_optimizer(), time.perf_counter(), 0.0, None, 0
        with open("log.csv", "w") as file:
            for step in range(24):
                assert elapsed < (elapsed := time.perf_counter() - start)
                time.sleep(0.3 * (step == 2))
                train_step(optimizer, torch.randn(2, 4))
                total = total + model.bias.detach().as_subclass(Loss)
                if writer is None:
                    (writer := csv.DictWriter(file, ["step"])).writeheader()
                writer.writerow({"step": step})
                with open("binary.csv", "ab") as table:
                    table.write(b"%d," % step)
        seen.extend([type(total), total.item(), open("log.csv").read(), open("binary.csv").read()])
    """,
    "procedure as a generator": """
    def run():
        optimizer = new_optimizer()
        for step in range(24):
            train_step(optimizer, torch.randn(2, 4))
            yield from ()
        return step
    def fit():
        list(run())
    """,
    "two models of one name": """
    class Trainer:
        def run(self):
            self.model, optimizer = model, new_optimizer()
            for step in range(24):
                train_step(optimizer, torch.randn(2, 4) + self.model.bias.item())
    class Front(torch.nn.Module):
        def fit(self):
            self.model = torch.nn.Linear(4, 1)
            Trainer().run()
            return self
    fit = Front().fit
    """,
}


def install(script: Path, training: str, call: str = "trainer.fit()") -> Path:
    (package := script.parent / "site-packages").mkdir()
    (package / "trainer.py").write_text(SET_UP + textwrap.dedent(training))
    script.write_text(
        f"import sys\nsys.path.append({str(package)!r})\nimport trainer\n{call}\n"
        "open('result', 'w').write(repr((trainer.model.weight.tolist(), trainer.seen)))\n"
    )
    return package / "trainer.py"


def test_the_rewritten_code_of_a_package_is_no_data_of_the_run(trial, tmp_path, script):
    install(script, f"{LOOP}\n    PADDING = {'a' * 5_000!r}\n")
    script.write_text(f"import sys\nsys.dont_write_bytecode = False\n{script.read_text()}")
    variables = {"XDG_CACHE_HOME": str(tmp_path / "scratch")}
    assert trial(tmp_path / "first", script, variables=variables) == 0
    (entry,) = (path for path in tmp_path.glob("scratch/seamark/loops/*") if b"a" * 5_000 in path.read_bytes())
    out = tmp_path / "out"
    assert trial(out, script, kill_at=15, variables=variables) == KILLED, read(out)
    (record,) = out.glob("_seamark-*/record-*")
    assert entry.name not in record.read_text()


@pytest.mark.proof
@pytest.mark.parametrize("name", cases(TRAININGS))
def test_a_training_in_a_package_resumes_with_the_plain_result(trial, tmp_path, script, name):
    install(script, TRAININGS[name])
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0, read(plain)
    out = tmp_path / "out"
    assert [trial(out, script, kill_at=at) for at in (29, 15, 0)] == [KILLED, KILLED, 0], read(out)
    assert read(out, "result") == read(plain, "result"), read(out)
    assert len(read(out, "moments")) < len(read(plain, "moments")) + 16
    assert notes(out) == []


@pytest.mark.parametrize("is_required", [False, True])
def test_a_training_without_protection_says_so_in_its_first_steps(trial, tmp_path, script, is_required):
    install(script, LOOP + "            yield\n", "list(trainer.fit())")
    variables = {"SEAMARK_REQUIRE_RESUME": "1"} if is_required else {}
    assert trial(tmp_path, script, kill_at=12, variables=variables) == (ABORTED if is_required else KILLED)
    (note,) = notes(tmp_path)
    assert "around trainer.py:11" in note
    assert "Loops in generators" in note


def test_a_training_in_another_thread_is_named(trial, tmp_path, script):
    install(script, LOOP, "(thread := trainer.threading.Thread(target=trainer.fit)).start(), thread.join()")
    assert trial(tmp_path, script, kill_at=14) == KILLED
    (note,) = notes(tmp_path)
    assert note.startswith("not protected: ")
    assert "another thread" in note


def test_a_functional_update_is_named(trial, tmp_path, script):
    update = "w.square().sum().backward()\n    w = (w - 0.1 * w.grad).detach().requires_grad_()"
    script.write_text(f"import torch\nw = torch.ones(2, requires_grad=True)\nfor i in range(20):\n    {update}\n")
    assert trial(tmp_path, script, kill_at=9) == KILLED
    assert "must update the weights in place" in read(tmp_path)


def test_gradients_without_updates_are_no_training(trial, tmp_path, script):
    install(script, LOOP, "for step in range(20):\n    trainer.model.bias.sum().backward()\ntrainer.fit()")
    assert trial(tmp_path, script, variables={"SEAMARK_REQUIRE_RESUME": "1"}) == 0
    assert not notes(tmp_path)


def test_the_cache_is_outside_of_the_package_and_follows_edits_and_damage(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr("sys.dont_write_bytecode", False)

    def lines(source):
        return [site.lines.start for site in packages.rewritten(source, "/site-packages/a.py", "a")[1]]

    source = b"for x in y:\n    print(x.name())\nfor x in y:\n    x.step()\n"
    assert lines(source) == [3]
    (entry,) = tmp_path.glob("seamark/loops/*")
    inode = entry.stat().st_ino
    assert (lines(source), entry.stat().st_ino) == ([3], inode)
    entry.write_bytes(entry.read_bytes()[:-9])
    assert (lines(source), lines(b"\n" + source)) == ([3], [4])
