"""Passes Ctrl-C to a debugger that waits at its prompt, where it only cancels the line, as under Python."""

from __future__ import annotations

import os
import re
import signal
import termios
from contextlib import suppress
from pathlib import Path

PROMPT = re.compile(rb"(\(Pdb\+*\)|ipdb>) [^\n]*$")
"""Matches a prompt in the last line. From Python 3.15 on, pdb itself draws the cursor and the typed text after it."""
STDIN = 0


def interrupt_prompt(last_line: bytes, pid: int) -> bool:
    """Sends SIGINT to a rank if it waits at a debugger's prompt for this command's terminal. Returns whether it did.

    Args:
        last_line: the end of the ranks' output.
        pid: the process of rank 0, which is the only one with input.
    """
    with suppress(OSError, ValueError, IndexError, termios.error):
        # The prompt stays on the screen after "continue", so the rank must also be blocked on the terminal.
        if PROMPT.search(last_line) and os.isatty(STDIN) and (_is_editing_line() or _is_reading_stdin(pid)):
            os.kill(pid, signal.SIGINT)
            return True
    return False


def _is_editing_line() -> bool:
    # A line editor waits in poll(2), not in read(2), and turns off the terminal's own editing meanwhile.
    _, _, _, local_modes, *_ = termios.tcgetattr(STDIN)
    return not local_modes & termios.ICANON


def _is_reading_stdin(pid: int) -> bool:
    descriptor = int(Path(f"/proc/{pid}/syscall").read_text().split()[1], 16)
    # The debugger of torch.distributed opens the terminal again, with another descriptor.
    return os.path.samestat(os.stat(f"/proc/{pid}/fd/{descriptor}"), os.fstat(STDIN))
