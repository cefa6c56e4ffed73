"""Who runs this command, for the result of a job that it stops."""

from __future__ import annotations

import os
import socket

from seamarkd.common.one_account import user_name


def sender() -> str:
    """Returns the account and the host, and the person behind the account if sudo tells that."""
    account = user_name(os.geteuid())
    person = os.environ.get("SUDO_USER") or account
    who = account if person == account else f"{person} as {account}"
    return f"{who} on {socket.gethostname()}"
