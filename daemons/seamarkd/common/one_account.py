"""The names of accounts, and the reason for which a cluster refuses the job of another one."""

from __future__ import annotations

import pwd


def user_name(uid: int) -> str:
    """Returns the login name of a user, or words with the id if it has none."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"


def serves_one_account(owner: str, submitter: str) -> str:
    """Returns the refusal for a job of ``submitter`` in the cluster of ``owner``, both login names."""
    return (
        f"this cluster serves one account, {owner}, so a job of {submitter} would run with the files and rights of "
        f"{owner}. Submit it as {owner}, or run it outside of the queue with --standalone. Several accounts can share "
        "one host (security.group). On several hosts, they need Slurm or Kubernetes under Seamark"
    )
