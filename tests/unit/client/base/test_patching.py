"""A patch looks like the original, and its undo leaves no trace."""

import functools
import importlib.util
import inspect
import os
import pickle
import sys
import textwrap
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest

from seamark._base.patching import after_call, before_call, patch, patch_all, redirect, reserve


class Base:
    def double(self, number: int) -> int:
        return 2 * number


def test_a_class_method_stays_one() -> None:
    class Named:
        @classmethod
        def name(cls) -> str:
            return cls.__name__

    class Derived(Named):
        pass

    undo = patch(Named, "name", lambda kind: kind.__name__.upper())
    assert (Named.name(), Derived().name()) == ("NAMED", "DERIVED")
    undo()
    assert Derived.name() == "Derived"


class WithClassMethod:
    @classmethod
    def name(cls) -> str:
        return cls.__name__


@pytest.mark.parametrize("library", ["pickle", "cloudpickle", "dill"])
def test_a_patched_class_method_pickles_by_name(library: str) -> None:
    undo = patch(WithClassMethod, "name", lambda _: "patched")
    try:
        data = pytest.importorskip(library).dumps(WithClassMethod.name)
    finally:
        undo()
    assert pickle.loads(data) == WithClassMethod.name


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


@pytest.fixture
def modules(monkeypatch: pytest.MonkeyPatch) -> list[ModuleType]:
    """A library, an installed package that has imported its function, and a user's module that has renamed it."""
    sources = {
        "library": ("site-packages/", "def scale(x, by=2):\n    return x * by"),
        "package": ("site-packages/", "from library import scale"),
        "helpers": ("", "from library import scale as times"),
    }
    for name, (folder, source) in sources.items():
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        module.__file__ = f"/project/{folder}{name}.py"
        exec(source, vars(module))
    return [sys.modules[name] for name in sources]


def test_aliases_are_patched_and_restored(modules: list[ModuleType]) -> None:
    library, package, helpers = modules
    original, calls = library.scale, []
    undo = before_call(package, "scale", calls.append)
    assert (library.scale(1), helpers.times(2), calls) == (2, 4, [1, 2])
    assert pickle.loads(pickle.dumps(helpers.times)) is package.scale
    undo()
    assert library.scale is package.scale is helpers.times is original


def test_functions_of_the_same_name_are_patched_together(modules: list[ModuleType]) -> None:
    library, package, helpers = modules
    helpers.scale = lambda: None
    patch_all([(library, "scale", lambda: "first"), (helpers, "scale", lambda: "second")])
    assert (package.scale(), helpers.times(), helpers.scale()) == ("first", "first", "second")


def test_an_alias_is_found_under_any_name_and_after_an_earlier_patch(modules: list[ModuleType]) -> None:
    library, package, helpers = modules
    before_call(library, "scale", print)
    package.resize = library.scale
    patch(library, "scale", lambda: "second")
    assert (package.scale(), package.resize(), helpers.times()) == ("second",) * 3


def test_the_aliases_of_another_library_s_patch_are_found(modules: list[ModuleType]) -> None:
    library, package, _ = modules
    before_call(library, "scale", print)
    library.scale = package.scale = functools.partial(print)
    patch(library, "scale", lambda: "ours")
    assert package.scale() == "ours"


def test_a_patch_reads_only_the_modules_that_have_changed(
    modules: list[ModuleType], monkeypatch: pytest.MonkeyPatch
) -> None:
    library, _, helpers = modules
    before_call(library, "scale", print)
    helpers.more = object()
    read: list[object] = []
    monkeypatch.setattr("builtins.callable", lambda value, plain=callable: read.append(value) or plain(value))
    before_call(library, "scale", print)
    monkeypatch.undo()
    assert any(value is helpers.more for value in read)
    assert not any(value is textwrap.shorten for value in read)


def test_a_function_that_was_kept_after_its_reservation_gets_the_hook(modules: list[ModuleType]) -> None:
    library, package, _ = modules
    (replacement,) = reserve([(library, "scale")])
    kept = library.scale
    assert kept(1) == 2
    redirect(replacement, lambda scale, x: scale(x) + 1)
    assert (kept(1), package.scale(2), kept.__name__) == (3, 5, "scale")
    assert pickle.loads(pickle.dumps(kept)) is kept


def test_a_lazy_module_stays_unloaded(
    modules: list[ModuleType], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "lazy.py").write_text("raise RuntimeError('loaded')")
    spec = importlib.util.spec_from_file_location("lazy", tmp_path / "lazy.py")
    spec.loader = importlib.util.LazyLoader(spec.loader)
    monkeypatch.setitem(sys.modules, "lazy", lazy := importlib.util.module_from_spec(spec))
    spec.loader.exec_module(lazy)
    before_call(modules[0], "scale", print)


@pytest.mark.parametrize(
    ("module", "name"), [(os, "getlogin"), (os, "utime"), (textwrap, "shorten"), (np.random, "default_rng")]
)
def test_a_replacement_binds_and_pickles_like_the_original(module: ModuleType, name: str) -> None:
    def looks() -> tuple[object, ...]:
        function = getattr(module, name)
        holder = type("Holder", (), {"function": function})()
        return inspect.ismethod(holder.function), pickle.dumps(function), repr(function), function.__doc__

    before, undo = looks(), patch(module, name, functools.partial(print))
    try:
        assert looks() == before
    finally:
        undo()


class Child(Base):
    pass


def test_a_patch_of_an_inherited_method_pickles() -> None:
    undo = before_call(Child, "double", print)
    try:
        assert pickle.loads(pickle.dumps(Child.double)) is Child.double
    finally:
        undo()
