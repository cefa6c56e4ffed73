"""Runs modules of Python's own test suite before, in or after a training, and writes down the tests that fail.

Usage: python_tests.py PLACE FOLDER MODULE...  FOLDER has a copy of the ``test`` package, which counts as user code.
"""

import gc
import importlib
import io
import json
import sys
import unittest
from pathlib import Path

import torch
from parts import build, update


def run_tests(place):
    if place != sys.argv[1]:
        return
    # Many tests collect garbage, which takes long with all of torch's objects.
    gc.freeze()
    importlib.import_module("test.support").use_resources = []
    modules = map(importlib.import_module, sys.argv[3:])
    suite = unittest.TestSuite(map(unittest.defaultTestLoader.loadTestsFromModule, modules))
    result = unittest.TextTestRunner(io.StringIO()).run(suite)
    failed = {getattr(test, "test_case", test).id(): text for test, text in result.errors + result.failures}
    Path("outcome.json").write_text(json.dumps({"run": result.testsRun - len(result.skipped), "failed": failed}))


if __name__ == "__main__":
    sys.path.insert(0, sys.argv[2])
    model, optimizer = build()
    run_tests("before")
    for number in range(6):
        update(optimizer, model(torch.randn(4, 4)).square().mean())
        run_tests(f"step {number}")
    run_tests("after")
