"""Seeds of the generator, with ``--outputs`` or ``--in-use``, that have shown a wrong result without a warning."""

import pytest

from recipes.choices import outputs_of, recipe_of
from recipes.failures import KEPT, kept_plan
from recipes.full_host import full_host_of
from recipes.in_use import in_use_of
from recipes.runners import started
from recipes.trial import Verdict, try_recipe
from recipes.wide_data import wide_data_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SEEDS = {
    "a second Lightning trainer shuffles with the generator of a finished one": 921019,
    "a second Trainer starts its own persistent workers for evaluations": 921001,
    "the database of a module that is run from a package is taken back": 921022,
    "a Trainer in a dated folder keeps its best checkpoint": 847020,
    "two Trainers in a dated folder keep their states where a later job looks": 847028,
    "a rotated log that has grown to its earlier size again is taken back": 961002,
}
IN_USE = {
    "a file of the user's in the output folder keeps its name": 101,
    "a machine that is used again loses the curves that a resume has withdrawn": 104,
    "a dated folder is continued behind a symlink": 115,
    "a second trainer without a state keeps the lines of the first": 129,
    "a sparse gradient can grow after a resume": 130,
    "a numbered folder keeps its name beside that of a second run": 146,
    "a numbered folder to which only native code writes stays the run's": 962005,
}
FULL_HOST = {
    "a Trainer that starts over logs its arguments to TensorBoard again": 211,
    "a Lightning trainer that starts over has each row of its table once": 971018,
}


@pytest.fixture(scope="module")
def without_daemons(tmp_path_factory):
    with started(tmp_path_factory.mktemp("f"), has_daemons=False) as runners:
        yield runners


def check(runners, home, seed, choices):
    pytest.importorskip("h5py")
    if choices["machines"] == "bucket":
        choices["machines"] = "directory"
    recipe = recipe_of(seed, **choices) | {"start_method": "fork"}  # as when these seeds were found
    verdict = try_recipe(runners, home, recipe, seed)
    assert not verdict.is_failure, verdict


@pytest.mark.parametrize("case", SEEDS)
def test_a_seed(without_daemons, tmp_path, case):
    check(without_daemons, tmp_path, SEEDS[case], outputs_of(SEEDS[case]))


@pytest.mark.parametrize("case", IN_USE)
def test_a_seed_in_a_directory_that_is_in_use(without_daemons, tmp_path, case):
    check(without_daemons, tmp_path, IN_USE[case], in_use_of(IN_USE[case]) | {"hosts": "one"})


@pytest.mark.parametrize("case", FULL_HOST)
def test_a_seed_on_a_full_host(without_daemons, tmp_path, case):
    check(without_daemons, tmp_path, FULL_HOST[case], {"machines": "same"} | full_host_of(FULL_HOST[case]))


@pytest.mark.parametrize("seed", [858008, 858027, 858029])
def test_a_seed_whose_workers_come_from_a_fork_server(without_daemons, tmp_path, seed):
    choices = wide_data_of(seed, device="cpu", compile="no", start_method="forkserver")
    assert try_recipe(without_daemons, tmp_path, recipe_of(seed, **choices), seed) == Verdict()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with started(tmp_path_factory.mktemp("c")) as runners:
        yield runners


@pytest.mark.parametrize("seed", sorted(int(path.stem) for path in KEPT.iterdir()))
def test_a_kept_script(cluster, tmp_path, seed):
    recipe, plan = kept_plan(seed)
    assert try_recipe(cluster, tmp_path, recipe, seed, plan) == Verdict()
