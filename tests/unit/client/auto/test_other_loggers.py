"""A resume names the loggers whose runs it does not continue."""

import sys
import threading
import types

import pytest

from seamark._auto.hooks.trackers import runs

SENDER = "def send(started, ended):\n    started.set()\n    ended.wait()"


@pytest.mark.parametrize(
    ("package", "is_of_script", "is_named"), [("swanlab", False, True), ("wandb", False, False), ("aim", True, False)]
)
def test_a_logger_is_named_only_while_it_runs(monkeypatch, package, is_of_script, is_named):
    told = []
    monkeypatch.setattr(runs, "tell_user", told.append)
    monkeypatch.setattr(runs, "has_hooks", lambda _: is_of_script)
    module = types.ModuleType(f"{package}.sender")
    exec(SENDER, vars(module))
    monkeypatch.setitem(sys.modules, module.__name__, module)
    runs.name_new_runs()
    assert told == []
    started, ended = threading.Event(), threading.Event()
    thread = threading.Thread(target=module.send, args=(started, ended))
    thread.start()
    started.wait()
    runs.name_new_runs()
    ended.set()
    thread.join()
    assert [f"the run of {package}." in text for text in told] == [True] * is_named
