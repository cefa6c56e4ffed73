"""Iterators and input files of unchanged scripts under ``--auto-resume``, on one rank. The kills are real."""

from __future__ import annotations

import gzip
import random
import shutil
from pathlib import Path

import pytest

from support.proofs import cases, size
from support.trials import KILLED, SCRIPT, SCRIPTS, notes, read

LOADERS = ["plain", "workers", "persistent", "stream", "in_place"]
FILES = ["text", "untranslated", "binary", "gzip"]
WAYS = {
    "made_early": LOADERS,
    "hidden_early": LOADERS,
    "kept_in_slices": LOADERS,
    "two_at_once": ["plain", "workers", "stream"],
    "prefetched": [*LOADERS, "prepared"],
    "prefetched_early": [*LOADERS, "prepared"],
    "prefetched_wrapper": ["plain", "workers", "persistent"],
    "abandoned_wrappers": ["persistent"],
    "registered_passes": ["plain"],
    "one_ahead_by_hand": ["plain", "workers"],
    "prefetched_far": ["plain", "workers"],
    "numbered": LOADERS,
    "kept_generators": LOADERS,
    "named_in_each_epoch": ["plain"],
    "generator_of_each_pass": LOADERS,
    "kept_in_a_dict": ["plain"],
    "ahead_across_passes": ["plain", "workers"],
    "rows_and_bytes": ["text"],
    "made_once": ["stateful"],
    "random_stream": ["plain"],
    "lines_in_turn": FILES,
    "lines_in_slices": FILES,
    "lines_in_a_generator": ["text", "binary"],
    "memmaps": ["binary"],
    "written_memmap": ["binary"],
}


@pytest.fixture
def program(tmp_path: Path) -> Path:
    """The script, beside corpora whose lines end as on Windows."""
    for number in range(4):
        numbers = random.Random(number)
        lines = (f"{'é' * numbers.randint(1, 400)} {line} {numbers.random()} {number}\r\n" for line in range(120))
        data = "".join(lines).encode()
        (tmp_path / f"corpus-{number}").write_bytes(data)
        (tmp_path / f"corpus-{number}.gz").write_bytes(gzip.compress(data))
    shutil.copy(SCRIPTS / "parts.py", tmp_path)
    return Path(shutil.copy(SCRIPTS / "iterators.py", tmp_path))


@pytest.mark.proof
@pytest.mark.parametrize(("way", "kind"), cases([(way, kind) for way, kinds in WAYS.items() for kind in kinds]))
def test_each_batch_is_that_of_the_plain_script(trial, tmp_path: Path, program: Path, way: str, kind: str) -> None:
    plain = tmp_path / "plain"
    assert trial(plain, program, way, kind, resumes=False) == 0, read(plain)
    moments = len(read(plain, "moments"))
    for seed in range(size(1, 25)):
        out, numbers = tmp_path / str(seed), random.Random(f"{way} {kind} {seed}")
        kills = [numbers.randint(moments // 3, moments // 2), *(numbers.randint(3, moments // 5) for _ in range(2))]
        assert [trial(out, program, way, kind, kill_at=moment) for moment in kills] == [KILLED] * 3, read(out)
        assert trial(out, program, way, kind) == 0, read(out)
        assert read(out, "result") == read(plain, "result"), (kills, read(out))
        assert notes(out) == [], kills


@pytest.mark.parametrize(("way", "kind"), [("lines_in_turn", "text"), ("memmaps", "binary")])
def test_a_shard_that_is_gone_is_named(trial, tmp_path: Path, program: Path, way: str, kind: str) -> None:
    out = tmp_path / "out"
    assert trial(out, program, way, kind, kill_at=27) == KILLED
    (tmp_path / "corpus-1").unlink()
    trial(out, program, way, kind)
    assert "corpus-1, which is missing or shorter now" in read(out)
    assert "identical" not in read(out)


@pytest.mark.parametrize(("way", "name"), [("uncounted", "held_out['a']"), ("prefetcher_in_slices", "batches")])
def test_an_uncounted_generator_is_named_before_a_kill_and_changes_no_batch(trial, tmp_path, program, way, name):
    plain, out = tmp_path / "plain", tmp_path / "out"
    assert trial(plain, program, way, "plain", resumes=False) == 0
    assert trial(out, program, way, "plain", kill_at=27) == KILLED
    assert name in read(out).partition("the position of")[2]
    assert trial(out, program, way, "plain") == 0
    assert read(out, "result") == read(plain, "result"), read(out)


STREAMS = """\
from seamark._state.loaders import replay

replay.LONG_REPLAY = 0.0


class Patches(torch.utils.data.IterableDataset):
    def __iter__(self):
        while True:
            yield torch.randn(4, 4)


"""
ENDLESS = {
    "next": ("patches = iter(Patches())", "for step in range(90):\n    batch = next(patches)"),
    "loader": (
        "patches = torch.utils.data.DataLoader(Patches(), None, num_workers=1)",
        "for step, batch in zip(range(90), patches):",
    ),
    "counted generator": ("", "for step, batch in zip(range(90), iter(Patches())):"),
}


def write_endless(script: Path, kind: str) -> None:
    setup, header = ENDLESS[kind]
    start = SCRIPT.partition("total = ")[0]
    body = "    update(optimizer, model(batch).square().mean())\nfinish(model, step)\n"
    script.write_text(f"{start}{STREAMS}{setup}\n{header}\n{body}")


@pytest.mark.parametrize("kind", ENDLESS)
def test_a_long_replay_is_announced_and_gives_the_same_batches(trial, tmp_path: Path, script: Path, kind: str) -> None:
    write_endless(script, kind)
    plain, out = tmp_path / "plain", tmp_path / "out"
    assert trial(plain, script, resumes=False) == 0, read(plain)
    assert trial(out, script, kill_at=161) == KILLED
    assert "has to load all of its batches so far again" in read(out)
    assert trial(out, script) == 0, read(out)
    assert read(out, "moments").count("u") == 90
    assert read(out, "result") == read(plain, "result")
