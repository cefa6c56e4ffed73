"""Sets the random numbers of a training, so that a fault changes none of them."""

from __future__ import annotations

from types import EllipsisType
from typing import Any

import torch
import torch.distributed as dist

from seamark._state.encoding import to_bytes
from seamark._state.random_numbers import (
    BEFORE_STEPS,
    RANDOM_NUMBERS,
    Seeds,
    get_random_numbers,
    mixed_seed,
    put_back_random_numbers,
    set_random_numbers,
)
from seamark._state.stateful import Value
from seamark._torch.group import gather
from seamark._worker.notices import tell_user


class Seeding:
    """The random numbers of one training in this process.

    Args:
        seed: as in `CallWrapper.live`.
    """

    def __init__(self, seed: int | EllipsisType | None) -> None:
        self._given = seed
        self._seeds = Seeds(0, 0, [0])
        self._after_build: dict[str, Any] = {}
        self._as_seeded = b""
        """The generators as they were set last, if this rank has to find out whether the script draws from them."""

    @property
    def seed(self) -> int | None:
        """The seed for the loaders and the code before the first step, or None if the RNGs are not reseeded."""
        return self._seeds.setup if self._given is ... else self._given

    def to_keep(self) -> dict[str, Value]:
        """What each rank has to keep in each step."""
        return {RANDOM_NUMBERS: Value(get_random_numbers, put_back_random_numbers)} if self._given is None else {}

    def packed(self) -> tuple[Any, ...]:
        """The value of ``Metadata.seeds``."""
        return tuple(self._seeds)

    def load(self, packed: Any) -> None:
        """Takes over the value of ``Metadata.seeds``; None if the state has none."""
        saved = Seeds(*packed) if packed else Seeds(0, 0, ())
        is_outdated = len(saved.twins) != dist.get_world_size() == len(self._seeds.twins)
        self._seeds = saved._replace(twins=self._seeds.twins) if is_outdated else saved

    def described(self) -> dict[str, str]:
        """The seed as a setting."""
        return {"the seed": str(self._seeds.setup)} if self._given is ... and self.script_has_seed else {}

    @property
    def script_has_seed(self) -> bool:
        """Whether the script has set one. If not, torch has chosen one of 64 bits, which is another in each run."""
        return self._seeds.setup < 2**32

    def after_build(self) -> None:
        """Remembers the generators for the code before the first step."""
        if self._given is None:
            self._after_build = get_random_numbers()

    def take_from_script(self) -> None:
        """Begins with the script's own seeds. All ranks call this together."""
        self._seeds = Seeds.of_script(gather(torch.initial_seed()))

    def before_setup(self, step: int) -> None:
        """What the function draws before its first step, such as a split of the data, is the same after a restart."""
        if self.seed is None:
            put_back_random_numbers(self._after_build)
        else:
            self._set(self.seed, BEFORE_STEPS, 0, is_watched=step == 0)

    def before_first_step(self) -> None:
        """Follows a script that has seeded again. All ranks call this together."""
        if self._given is ...:
            by_rank = gather(torch.initial_seed())
            if by_rank[0] != mixed_seed(self._seeds.setup, BEFORE_STEPS, 0):
                self._seeds = Seeds.of_script(by_rank)._replace(setup=self._seeds.setup)
            else:
                self.name_difference()

    def before_step(self, step: int, *, is_tensor_parallel: bool, is_watched: bool) -> None:
        """Each rank draws numbers of its own. With tensor parallelism, ranks with equal seeds draw alike."""
        rank = self._seeds.twin_of(dist.get_rank()) if is_tensor_parallel else dist.get_rank()
        self._set(self._seed_of_steps(), step, rank, is_watched=is_watched)

    def after_loop(self, step: int) -> None:
        """What the function draws after its loop is the same also if a restart has left no step to compute."""
        self._set(self._seed_of_steps(), step, self._seeds.twin_of(dist.get_rank()), is_watched=False)

    def name_difference(self, *, has_drawn: bool = False) -> None:
        """Tells the user if the script has drawn numbers that it would not have drawn without Seamark."""
        if self._as_seeded and (has_drawn or self._as_seeded != to_bytes(get_random_numbers())):
            tell_user(
                "the random numbers of steps and loaders come from the script's seed, the step and the rank, so "
                "they are not those of the script without Seamark. To keep those, pass seed=None to call.live()"
            )
        self._as_seeded = b""

    def _seed_of_steps(self) -> int | None:
        return self._seeds.steps if self._given is ... else self._given

    def _set(self, seed: int | None, step: int, rank: int, *, is_watched: bool) -> None:
        if seed is not None:
            set_random_numbers(seed, step, rank)
            is_watched = is_watched and self._given is ... and self.script_has_seed and dist.get_rank() == 0
            self._as_seeded = to_bytes(get_random_numbers()) if is_watched else b""
