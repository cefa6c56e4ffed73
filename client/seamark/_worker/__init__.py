"""The process as a worker of its agent: progress, warnings, hangs, interrupts, SIGTERM, the host's memory."""

import seamark._base  # noqa: F401 - it has to come first, for the reason in legacy_modules.py
