"""Asking whether a function is compiled leaves the interpreter intact, with each release of torch."""

from __future__ import annotations

import sys

import torch

from seamark._torch.hooks import compiler_callback


def test_the_callback_keeps_its_references():
    def callback(*_):
        return None

    spare_references = [callback] * 100
    set_eval_frame = torch._C._dynamo.eval_frame.set_eval_frame
    before = sys.getrefcount(callback)
    earlier = set_eval_frame(callback)
    is_seen = compiler_callback() is callback
    set_eval_frame(earlier)
    after = sys.getrefcount(callback)
    assert is_seen
    assert after == before > len(spare_references)
    assert compiler_callback() is None
