"""Functions that wait for an import."""

import sys

from seamark._base.after_import import AfterImport

WITH_FINDER = """\
import sys
from importlib.machinery import PathFinder

sys.meta_path.insert(0, PathFinder)
"""


def test_the_finder_of_an_awaited_module_hides_no_later_import(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.syspath_prepend(tmp_path)
    sources = {"with_finder": WITH_FINDER, "awaited_later": ""}
    seen = []
    for name, source in sources.items():
        (tmp_path / f"{name}.py").write_text(source)
        AfterImport(name, lambda name=name: seen.append(name)).install()
    for name in sources:
        __import__(name)
        del sys.modules[name]
    assert seen == list(sources)
