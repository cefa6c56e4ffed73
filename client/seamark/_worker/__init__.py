"""A worker's interface to its agent: progress reports, warnings, hangs, interrupts, SIGTERM and host memory."""

import seamark._base  # noqa: F401 - it has to come first, for the reason in legacy_modules.py
