"""The objects that the training adds to the containers among a trainer's attributes."""

from collections import defaultdict, deque, namedtuple
from datetime import timedelta
from fractions import Fraction
from http import HTTPStatus
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from seamark._auto.adapters.attributes import LOST, AttributeState, Holder
from seamark._state.encoding import from_bytes, to_bytes
from seamark._worker.errors.suspects import SUSPECTS
from support.variables import stored, variables_of

Experience = namedtuple("Experience", "state reward")


class Meter:
    def __init__(self, device="cpu"):
        self.total, self.values, self.device = torch.zeros(()), [], torch.device(device)


class Agent:
    def __init__(self):
        self.memory = deque(maxlen=50_000)


def trainer_with(factory):
    trainer = SimpleNamespace(meters={"train": defaultdict(factory), "eval": defaultdict(factory)})
    return trainer.meters, AttributeState({"trainer": Holder(trainer)}, [])


def test_a_meter_is_created_again_by_its_factory():
    (first, saving), (second, loading) = trainer_with(Meter), trainer_with(lambda: Meter("meta"))
    first["train"]["loss"].total += 3
    first["train"]["loss"].values.append(3)
    loading.load_state_dict(from_bytes(to_bytes(saving.state_dict())))
    assert vars(second["train"]["loss"]) == {"total": 3, "values": [3], "device": torch.device("meta")}
    assert (second["eval"], loading.state_dict()[LOST]) == ({}, [])


@pytest.mark.parametrize(("count", "make"), [(3, Experience), (20_000, lambda *fields: fields)])
def test_a_replay_buffer_is_saved_as_a_variable(count, make):
    def process():
        attributes = AttributeState({"agent": Holder(agent := Agent())}, [])
        return agent.memory, attributes, variables_of(attributes.as_variables)

    (first, saving, saved_variables), (second, loading, variables) = process(), process()
    first.extend(make(number, 0.5) for number in range(count))
    state, packed = stored(saving.state_dict()), stored(saved_variables.packed(tuple))
    variables.load(packed, lambda: loading.state_dict() and loading.load_state_dict(state), is_other_rank=False)
    assert (second, type(second[0]), loading.state_dict()) == (first, type(first[0]), state)


@pytest.mark.parametrize(
    "value",
    [
        timedelta(3),
        HTTPStatus.OK,
        frozenset({1, 2}),
        Experience(1, 0.5),
        {"share": [Fraction(1, 3)]},
        torch.cos,
        trainer_with,
    ],
    ids=lambda value: type(value).__name__,
)
def test_plain_data_is_saved_in_the_object_of_a_library(value):
    def process():
        callback = SimpleNamespace(memory=None)
        attributes = AttributeState({"callback": Holder(callback)}, [])
        return callback, attributes, variables_of(attributes.as_variables)

    first, saving, saved_variables = process()
    second, loading, variables = process()
    first.memory = value
    state = stored(saving.state_dict())
    packed = stored(saved_variables.packed(tuple))
    variables.load(packed, lambda: loading.state_dict() and loading.load_state_dict(state), is_other_rank=False)
    assert (second.memory, type(second.memory), state[LOST]) == (value, type(value), [])


def test_the_hooks_of_a_library_are_not_plain_data():
    callback = SimpleNamespace(hooks=[])
    saving = AttributeState({"callback": Holder(callback)}, [])
    callback.hooks.append(torch.nn.Identity().register_forward_hook(print))
    assert saving.state_dict() == {LOST: ["callback.hooks"]}


def test_a_meter_with_an_opaque_attribute_is_named():
    meters, saving = trainer_with(Meter)
    meters["train"]["loss"].values = iter([])
    assert saving.state_dict() == {LOST: ["trainer.meters"]}


def test_an_object_that_the_factory_does_not_create_is_named():
    (first, saving), (second, loading) = trainer_with(lambda: None), trainer_with(lambda: None)
    first["train"]["loss"] = Meter()
    with mock.patch.object(SUSPECTS, "add_lost") as add_lost:
        loading.load_state_dict(saving.state_dict())
    assert (add_lost.call_args.args[0], second["train"]) == (["the Meter at 'loss'"], {})
