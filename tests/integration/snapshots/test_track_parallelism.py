"""seamark.track with each kind of parallelism: whatever is killed when, the bits are those of the plain script."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.proofs import SEED, size
from support.torch_versions import HAS_FSDP2_ON_CPUS
from support.tracked_jobs import digests, repeated_steps, steps_for, train_plainly, train_tracked

pytestmark = [pytest.mark.integration, pytest.mark.proof]

KINDS = ("ddp", *("fsdp", "hsdp", "tp") * HAS_FSDP2_ON_CPUS, "pipeline", "zero", "experts", "powersgd")
FAULTS = size(3, 50)
"""For each kind. Three are one at any moment, one in a snapshot, and one in a restore."""
LENGTH = ("--steps", steps_for(FAULTS))
TIMEOUT = 240.0 + 60.0 * FAULTS


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train_plainly(tmp_path_factory.mktemp("plain"), *KINDS, *LENGTH, timeout=TIMEOUT)


@pytest.mark.timeout(2 * TIMEOUT)
@pytest.mark.parametrize(
    ("kinds", "wrapper"),
    [(KINDS, ()), pytest.param(KINDS[:2], ("--wrapped",), marks=pytest.mark.long)],
    ids=["alone", "wrapped"],
)
def test_kills_change_no_bit_and_repeat_at_most_one_step(plain: Path, tmp_path: Path, kinds, wrapper) -> None:
    faults = ("--faults", str(FAULTS), "--seed", str(SEED))
    check(plain, kinds, *train_tracked(tmp_path, *kinds, *LENGTH, *faults, *wrapper, timeout=TIMEOUT))


@pytest.mark.long
@pytest.mark.timeout(2 * TIMEOUT)
def test_the_same_holds_without_any_option_or_variable(plain: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS")
    faults = ("--faults", str(FAULTS), "--seed", str(SEED))
    check(plain, KINDS[:2], *train_tracked(tmp_path, *KINDS[:2], *LENGTH, *faults, timeout=TIMEOUT, options=()))


def check(plain: Path, kinds: tuple[str, ...], out: Path, terminal: str) -> None:
    for kind in kinds:
        repeated = repeated_steps(out, kind)
        print(f"{kind}: {len(list(out.glob(f'fault_{kind}_*')))} kills, {sum(repeated)} finished steps repeated in all")
        assert digests(out, kind) == digests(plain, kind), f"{kind}\n{terminal}"
        assert len(list(out.glob(f"fault_{kind}_*"))) == FAULTS
        assert max(repeated) <= 1, kind
    assert "snapshots lack" not in terminal
