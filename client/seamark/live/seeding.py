"""Seeds the RNGs of a run so that a fault does not change the values they produce."""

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
from seamark._worker.connection.notices import tell_user


class Seeding:
    """Manages the RNG seeds of one run in this process.

    Args:
        seed: as in `CallWrapper.live`.
    """

    def __init__(self, seed: int | EllipsisType | None) -> None:
        self._given = seed
        self._seeds = Seeds(0, 0, [0])
        self._after_build: dict[str, Any] = {}
        self._as_seeded = b""
        """The RNG state right after the last seeding, to detect whether the script draws from it.

        Empty if this rank is not checking.
        """

    @property
    def seed(self) -> int | None:
        """The seed for the loaders and the code before the first step, or None if the RNGs are not reseeded."""
        return self._seeds.setup if self._given is ... else self._given

    def to_keep(self) -> dict[str, Value]:
        """Returns the RNG state as an object to copy in each step if ``seed=None``, and otherwise an empty dict."""
        return {RANDOM_NUMBERS: Value(get_random_numbers, put_back_random_numbers)} if self._given is None else {}

    def packed(self) -> tuple[Any, ...]:
        """Returns the seeds for ``Metadata.seeds``."""
        return tuple(self._seeds)

    def load(self, packed: Any) -> None:
        """Loads the seeds from ``Metadata.seeds``. ``packed`` is None if the saved state has no seeds."""
        saved = Seeds(*packed) if packed else Seeds(0, 0, ())
        is_outdated = len(saved.twins) != dist.get_world_size() == len(self._seeds.twins)
        self._seeds = saved._replace(twins=self._seeds.twins) if is_outdated else saved

    def described(self) -> dict[str, str]:
        """Returns the script's seed, if it is used, as an entry for comparing settings on resume."""
        return {"the seed": str(self._seeds.setup)} if self._given is ... and self.script_has_seed else {}

    @property
    def script_has_seed(self) -> bool:
        """Whether the script has set a seed. Otherwise torch picks a random 64-bit seed in each run."""
        return self._seeds.setup < 2**32

    def after_build(self) -> None:
        """With ``seed=None``, records the RNG state for the setup code that precedes the first step."""
        if self._given is None:
            self._after_build = get_random_numbers()

    def take_from_script(self) -> None:
        """Initializes the seeds from each rank's ``torch.initial_seed()``. Must be called on all ranks."""
        self._seeds = Seeds.of_script(gather(torch.initial_seed()))

    def before_setup(self, step: int) -> None:
        """Sets the RNG state so that setup code, such as a random data split, gives the same result on restart."""
        if self.seed is None:
            put_back_random_numbers(self._after_build)
        else:
            self._set(self.seed, BEFORE_STEPS, 0, is_watched=step == 0)

    def before_first_step(self) -> None:
        """Adopts the new seeds if the script reseeded during its setup. Must be called on all ranks."""
        if self._given is ...:
            by_rank = gather(torch.initial_seed())
            if by_rank[0] != mixed_seed(self._seeds.setup, BEFORE_STEPS, 0):
                self._seeds = Seeds.of_script(by_rank)._replace(setup=self._seeds.setup)
            else:
                self.name_difference()

    def before_step(self, step: int, *, is_tensor_parallel: bool, is_watched: bool) -> None:
        """Seeds the RNGs for ``step``, differently on each rank.

        With tensor parallelism, ranks that the script seeded equally get the same RNG state.
        """
        rank = self._seeds.twin_of(dist.get_rank()) if is_tensor_parallel else dist.get_rank()
        self._set(self._seed_of_steps(), step, rank, is_watched=is_watched)

    def after_loop(self, step: int) -> None:
        """Seeds the RNGs for the code after the loop, so that it is reproducible even if a restart ran no steps."""
        self._set(self._seed_of_steps(), step, self._seeds.twin_of(dist.get_rank()), is_watched=False)

    def name_difference(self, *, has_drawn: bool = False) -> None:
        """Warns if the script drew random values that differ from those of a run without Seamark."""
        if self._as_seeded and (has_drawn or self._as_seeded != to_bytes(get_random_numbers())):
            tell_user(
                "the RNGs of steps and loaders are seeded from the script's seed, the step and the rank, so random "
                "values differ from a run without Seamark. To keep the script's own RNG sequence, pass seed=None to "
                "call.live()"
            )
        self._as_seeded = b""

    def _seed_of_steps(self) -> int | None:
        return self._seeds.steps if self._given is ... else self._given

    def _set(self, seed: int | None, step: int, rank: int, *, is_watched: bool) -> None:
        if seed is not None:
            set_random_numbers(seed, step, rank)
            is_watched = is_watched and self._given is ... and self.script_has_seed and dist.get_rank() == 0
            self._as_seeded = to_bytes(get_random_numbers()) if is_watched else b""
