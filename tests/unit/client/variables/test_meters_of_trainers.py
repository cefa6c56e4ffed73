"""The objects that a ``defaultdict`` among a trainer's attributes creates during the training."""

from collections import defaultdict
from types import SimpleNamespace
from unittest import mock

import torch

from seamark._auto.adapters.attributes import LOST, AttributeState, Holder
from seamark._state.encoding import from_bytes, to_bytes
from seamark._worker.errors.suspects import SUSPECTS


class Meter:
    def __init__(self, device="cpu"):
        self.total, self.values, self.device = torch.zeros(()), [], torch.device(device)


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
