"""The check of a restore knows a function that the new process has found before its loop."""

from support.variables import load, stored, variables_of


def halved(value):
    return value / 2


def test_a_function_that_the_setup_has_defined_counts_as_restored():
    first = {"rule": None}
    variables = variables_of(first)
    first["rule"] = halved
    state = stored(variables.packed(list))
    second = {"rule": None, "of an earlier stage": halved}
    assert load(second, state).not_restored(state) == []
    assert second["rule"] is halved
