"""The generator draws full hosts, and accepts only the notes that a host justifies."""

import pytest

from recipes.choices import FULL_HOST, PLAIN, is_full_host, is_valid, outputs_of, recipe_of
from recipes.full_host import full_host_of, is_justified, state_of_host
from recipes.in_use import in_use_of
from recipes.script import script_of, statements

SEEDS = range(60)
LOWERED = "the host has room for one snapshot. Raise SEAMARK_SNAPSHOT_MEGABYTES"
BLOCKED = "checkpoints block training for 4 % of the time"


def recipe_with(choices):
    return PLAIN | dict(word.split("=") for word in choices.split())


def test_only_the_option_draws_a_full_host_and_it_draws_each_choice():
    assert not any(is_full_host(recipe_of(seed, **in_use_of(seed))) for seed in SEEDS[:20])
    drawn = [recipe_of(seed, **full_host_of(seed)) for seed in SEEDS]
    assert all(map(is_full_host, drawn))
    for name, values in FULL_HOST.items():
        assert {recipe[name] for recipe in drawn} | {PLAIN[name]} == set(values)
    assert all(statements(script_of(recipe)) for recipe in drawn)


@pytest.mark.parametrize("choices_of", [lambda seed: {}, outputs_of, in_use_of])
def test_a_full_host_changes_no_other_choice_of_a_seed(choices_of):
    for seed in SEEDS:
        given = choices_of(seed)
        recipe = recipe_of(seed, **full_host_of(seed, **given))
        assert is_valid(recipe)
        assert recipe | {name: PLAIN[name] for name in FULL_HOST} == recipe_of(seed, **given)


@pytest.mark.parametrize(
    ("choices", "expected"),
    [
        ("parallelism=ddp", 30),
        ("parallelism=fsdp2", 60),
        ("parallelism=fsdp2 hosts=two", 30),
        ("accumulation=in_epoch", 40),
        ("accumulation=in_epoch trainer=lightning", 30),
        ("zero_grad=first", 30),
        ("zero_grad=in_place", 40),
    ],
)
def test_a_hosts_state_has_each_distinct_tensor_once(choices, expected):
    assert state_of_host(recipe_with(choices), ["10 10", "30 10"]) == expected


@pytest.mark.parametrize(
    ("choices", "expected"),
    [
        ("", []),
        ("room=0.5", [LOWERED, BLOCKED]),
        ("room=1.2", [LOWERED, BLOCKED]),
        ("room=many peak=late", [LOWERED, BLOCKED]),
        ("room=2.2", []),
        ("room=2.2 parallelism=fsdp2", []),
        ("room=2.2 parallelism=ddp hosts=two", []),
        ("room=2.2 parallelism=fsdp2 hosts=two", [LOWERED]),
        ("room=many parallelism=fsdp2 hosts=two", []),
        ("room=2.2 disk=slow", [BLOCKED]),
        ("room=many save_every=0.5", [BLOCKED]),
    ],
)
def test_a_note_needs_a_reason_in_the_host(choices, expected):
    notes = [LOWERED, BLOCKED, "another warning"]
    assert [note for note in notes if is_justified(note, recipe_with(choices))] == expected
