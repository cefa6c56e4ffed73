"""For tests of what the oldest supported torch can't do, also without Seamark."""

from __future__ import annotations

from importlib.metadata import version

import pytest
from packaging.version import Version


def needs_torch(oldest: str, what: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(Version(version("torch")) < Version(oldest), reason=f"this torch lacks {what}")


needs_fsdp2_on_cpus = needs_torch("2.7", "FSDP2 on the CPU")
