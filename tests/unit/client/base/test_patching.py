"""A patch looks like the original, and its undo leaves no trace."""

import inspect

from seamark._base.patching import after_call, before_call, patch


class Base:
    def double(self, number: int) -> int:
        return 2 * number


def test_hooks_keep_the_signature_and_an_inherited_method_stays_inherited() -> None:
    class Derived(Base):
        pass

    calls: list[object] = []
    undos = [
        before_call(Derived, "double", lambda _, number: calls.append(number)),
        after_call(Derived, "double", calls.append),
    ]
    derived = Derived()
    assert (derived.double(3), calls) == (6, [3, derived])
    assert inspect.signature(Derived.double) == inspect.signature(Base.double)
    for undo in reversed(undos):
        undo()
    assert "double" not in vars(Derived)


def test_the_undo_restores_a_descriptor() -> None:
    class Owner:
        same = staticmethod(lambda value: value)

    patch(Owner, "same", lambda *_: None)()
    assert Owner().same(1) == 1
