"""Code whose loops ``--auto-resume`` has rewritten does what it does under plain Python."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.trials import KILLED, SCRIPT, SCRIPTS, notes, read


@pytest.mark.parametrize(("place", "resumes"), [("step 2", False), ("before", True), ("step 2", True), ("after", True)])
def test_frames_exceptions_and_lifetimes_are_those_of_python(trial, tmp_path: Path, place: str, resumes: bool) -> None:
    assert trial(tmp_path, SCRIPTS / "meanings.py", place, resumes=resumes) == 0, read(tmp_path)
    assert ("auto-resume is attached" in read(tmp_path), notes(tmp_path)) == (resumes, [])


HEADERS = {
    "eval": "eval('rows')",
    "the caller's frame": "from_caller('rows')",
    "a private attribute": "self.__rows",
    "a generator that reads a changing variable": "(row * scale for row in rows)",
    "a lambda that reads a changing variable": "map(lambda row: row * scale, DataLoader(rows, None, shuffle=True))",
}
TRAINER = """\
import sys
from torch.utils.data import DataLoader
rows = None
def from_caller(name):
    return sys._getframe(1).f_locals[name]
class Trainer:
    def fit(self, rows):
        self.__rows, scale, steps = rows, 1.0, 0
        for epoch in range(3):
            for batch in {header}:
                update(optimizer, model(batch).square().mean())
                steps += 1
                scale = 2.0 if steps % 6 > 3 else 1.0
        return rows
Trainer().fit(torch.randn(6, 4, 4))
finish(model)
"""


@pytest.mark.parametrize("header", HEADERS)
def test_the_header_of_a_resumed_loop_sees_the_variables_of_its_function(trial, tmp_path, script, header) -> None:
    script.write_text(SCRIPT.partition("total")[0] + TRAINER.format(header=HEADERS[header]))
    check_resume(trial, script)


def check_resume(trial, script: Path) -> None:
    assert trial(plain := script.parent / "plain", script, resumes=False) == 0, read(plain)
    assert [trial(out := script.parent / "out", script, kill_at=15), trial(out, script)] == [KILLED, 0], read(out)
    assert (read(out, "result"), notes(out)) == (read(plain, "result"), [])
    assert "restored from the snapshot" in read(out)


def test_an_iterator_resumes_although_its_loader_is_dropped(trial, script: Path) -> None:
    loader = "torch.utils.data.DataLoader(rows, 4, shuffle=True, num_workers=1, persistent_workers=True)"
    text = SCRIPT.replace("total = 0.0", "total, rows, batches = 0.0, torch.randn(32, 4), None")
    text = text.replace("        total +=", f"        batches = batches if step else iter({loader})\n        total +=")
    script.write_text(text.replace("torch.randn(4, 4)", "next(batches)"))
    check_resume(trial, script)


@pytest.mark.parametrize("container", ["list(rows)", "kept", "collections.deque(rows)", "as_keys"])
def test_the_iterator_of_a_container_resumes(trial, script: Path, container: str) -> None:
    begin = """\
import collections
rows = torch.randn(5, 4, 4)
total, batches, kept, as_keys = 0.0, iter(()), tuple(rows), dict.fromkeys(rows)"""
    take = f"""\
        if (batch := next(batches, None)) is None:
            batch = next(batches := iter({container}))
        total +="""
    text = SCRIPT.replace("torch.randn(4, 4)", "batch").replace("total = 0.0", begin)
    script.write_text(text.replace("        total +=", take))
    check_resume(trial, script)


WITH_IMPORT_HOOK = """\
import ast, importlib.machinery, importlib.util, os, sys
class Loader(importlib.machinery.SourceFileLoader):
    def source_to_code(self, data, path, *name):
        assert name == (("fitting",) if sys.version_info >= (3, 15) else ())
        {body}
loader = Loader("fitting", os.path.join(os.path.dirname(__file__), "fitting.py"))
loader.set_data = lambda *_, **__: None
loader.exec_module(module := importlib.util.module_from_spec(importlib.util.spec_from_loader("fitting", loader)))
assert module.is_changed
"""
CHANGES = {
    "tree": "tree = ast.parse(data); tree.body += ast.parse('is_changed = 1').body; return compile(tree, path, 'exec')",
    "text": "return super().source_to_code(data + b'is_changed = 1', path)",
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_module_that_another_import_hook_changes_resumes(trial, script: Path, change: str) -> None:
    script.with_name("fitting.py").write_text(SCRIPT)
    script.write_text(WITH_IMPORT_HOOK.format(body=CHANGES[change]))
    check_resume(trial, script)


def test_an_import_hook_that_changes_bytecode_wins_with_a_warning(trial, tmp_path: Path, script: Path) -> None:
    body = "code = compile(data, path, 'exec'); return code.replace(co_consts=tuple(map(swap, code.co_consts)))"
    swap = "def swap(constant): return True if constant == 'unchanged' else constant\n"
    script.with_name("fitting.py").write_text(SCRIPT + "is_changed = 'unchanged'\nassert is_changed is True\n")
    script.write_text(swap + WITH_IMPORT_HOOK.format(body=body))
    assert trial(tmp_path, script) == 0, read(tmp_path)
    assert "not protected" in read(tmp_path)


def test_a_function_that_is_pickled_by_value_runs_without_seamark(trial, tmp_path: Path, script: Path) -> None:
    function = """\
import cloudpickle
def pairs(words):
    found, words = [], iter(words)
    for word in words:
        found.append(word + next(words))
    while len(found) < 3:
        found.append("")
    return found
with open("pairs.pkl", "wb") as file:
    cloudpickle.dump(pairs, file)
"""
    script.write_text(SCRIPT + function)
    assert trial(tmp_path, script) == 0, read(tmp_path)
    load = "import pickle, sys; sys.modules['seamark'] = None; print(pickle.load(open('pairs.pkl', 'rb'))('abcd'))"
    assert subprocess.check_output([sys.executable, "-c", load], cwd=tmp_path, text=True) == "['ab', 'cd', '']\n"
