"""Copies a directory before each write to it, in each Python process that has this folder in its ``PYTHONPATH``.

``WATCHED`` names the directory, and ``COPIES`` the place of the copies. A copy that precedes the opening of a file has
a symlink ``opened`` beside it, whose target is that file's relative path.
"""

import os
import sys
import time

CHANGES = ("os.rename", "os.link", "os.remove", "os.rmdir", "os.truncate")


def copy_before(event, arguments):
    if event != "open" and event not in CHANGES:
        return
    if not os.path.isdir(watched := os.environ.get("WATCHED", "")):
        return
    opened = ""
    if event == "open":
        path, _, flags = arguments
        if not str(path).startswith(watched) or not flags & (os.O_WRONLY | os.O_RDWR):
            return
        if flags & (os.O_TRUNC | os.O_EXCL):
            opened = os.path.relpath(path, watched)
    place = f"{os.environ['COPIES']}/{time.monotonic_ns():020d}"
    # Seamark would take what this process writes for outputs of the script.
    commands = [["mkdir", "-p", place], ["cp", "-a", watched, f"{place}/store"]]
    if opened:
        commands.append(["ln", "-s", opened, f"{place}/opened"])
    for command in commands:
        os.waitpid(os.posix_spawnp(command[0], command, os.environ), 0)


sys.addaudithook(copy_before)
