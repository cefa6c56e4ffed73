"""torch below its public names: process groups, NCCL, GPUs, aborts."""

import seamark._base  # noqa: F401 - it has to come first, for the reason in legacy_modules.py
