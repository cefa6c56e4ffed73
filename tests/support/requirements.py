"""What a test does if a program that it needs is missing."""

from __future__ import annotations

import os

import pytest


def require(found: object, reason: str) -> None:
    """Skips the test unless ``found`` is true. In CI it fails, so that a broken installation can't hide tests."""
    __tracebackhide__ = True
    if found:
        return
    if os.environ.get("CI") == "true":
        pytest.fail(f"{reason} (with CI=true, this is not skipped)", pytrace=False)
    pytest.skip(reason)
