"""Seeds of the generator, with ``--outputs``, that have shown a wrong result without a warning."""

import pytest

from recipes.choices import outputs_of, recipe_of
from recipes.runners import started
from recipes.trial import try_recipe

pytestmark = pytest.mark.timeout(600)

SEEDS = {
    "a second Lightning trainer shuffles with the generator of a finished one": 921019,
    "a second Trainer starts its own persistent workers for evaluations": 921001,
    "the database of a module that is run from a package is taken back": 921022,
}


@pytest.fixture(scope="module")
def without_daemons(tmp_path_factory):
    with started(tmp_path_factory.mktemp("f"), has_daemons=False) as runners:
        yield runners


@pytest.mark.parametrize("case", SEEDS)
def test_a_seed(without_daemons, tmp_path, case):
    pytest.importorskip("h5py")
    seed = SEEDS[case]
    verdict = try_recipe(without_daemons, tmp_path, recipe_of(seed, **outputs_of(seed)), seed)
    assert not verdict.is_failure, verdict
