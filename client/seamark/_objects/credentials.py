"""Chooses the environment variables that give access to a bucket, and keeps their values out of messages."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, MutableMapping

from seamark._base.environment import JOB

PREFIXES = ("AWS_", "GOOGLE_", "AZURE_", "AZURITE_")
SECRET = re.compile("KEY|SECRET|TOKEN|SAS|PASSWORD|CONNECTION_STRING")
FIRST_ACCESS = "SEAMARK_BUCKET_SECRETS"
"""The variables with which a process of a job, or its parent, has first used each bucket, as JSON."""


def variables_in(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment variables that configure access to a bucket."""
    return {name: value for name, value in environ.items() if name.startswith(PREFIXES)}


def bucket_of(url: str) -> str:
    """Returns a URL without its folder."""
    return "/".join(url.split("/")[:3])


def environment_for(bucket: str, environ: MutableMapping[str, str]) -> dict[str, str]:
    """Returns ``environ`` with the variables of the bucket's first use. In a job, it records these in ``environ``.

    A script may set other keys for its own data, and then start further ranks. With ``--auto-resume``, the first use
    comes before the script, so the keys of the command count.
    """
    first = json.loads(environ.get(FIRST_ACCESS, "{}"))
    variables = first.setdefault(bucket, variables_in(environ))
    if JOB in environ:
        environ[FIRST_ACCESS] = json.dumps(first)
    others = {name: value for name, value in environ.items() if not name.startswith((*PREFIXES, FIRST_ACCESS))}
    return {**others, **variables}


def access_to(url: str, environ: MutableMapping[str, str]) -> dict[str, str]:
    """Returns the variable that gives another process the same access to the bucket of ``url``."""
    bucket = bucket_of(url)
    return {FIRST_ACCESS: json.dumps({bucket: variables_in(environment_for(bucket, environ))})}


def without_secrets(text: str, environ: Mapping[str, str]) -> str:
    """Redacts a storage service's error message, including URL queries and the response body, which may echo a key."""
    code = re.search(r"<Code>(\w+)</Code>", text)
    text = re.sub(r"(?<=://)[^/\s]*@|\?\S*", "", re.split(r"[<\n\ufeff]", text)[0]).strip(" :")
    for name, value in variables_in(environ).items():
        text = text.replace(value, "***") if SECRET.search(name) and len(value) > 3 else text
    return text + (f" ({code[1]})" if code else "")
