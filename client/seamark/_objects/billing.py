"""Finds out whether a bucket keeps deleted objects, which its service then bills. Only ``transfers`` uses this module.

Each checkpoint has new names, so such a bucket holds every checkpoint of a run, although a listing shows only a few.
"""

from __future__ import annotations

import contextlib
import json
import os
import urllib.request
from datetime import timedelta
from typing import Any

import obstore
from obstore.exceptions import PermissionDeniedError

from seamark._objects.services import QUESTION_TIMEOUT, google_token, uses_google_defaults

COST = "each checkpoint that Seamark deletes is still billed, and by default it writes one every 5 to 30 minutes"
CURE = "Use a bucket without that, or save less often with SEAMARK_SAVE_EVERY"


def note_on_deleted_objects(store: Any, bucket: str, key: str) -> str:
    """Writes and deletes the object ``key``. Returns a note for the user if the bucket keeps it; otherwise empty."""
    scheme, _, name = bucket.partition("://")
    version = store.put(key, b"", use_multipart=False)["version"]
    is_soft = scheme == "az" and _deletes_softly(store, key)
    with contextlib.suppress(FileNotFoundError):
        store.delete(key)
    # Google numbers the objects of all buckets, so a refusal tells nothing there.
    if version not in (None, "null") and _has_version(store, key, version, if_refused=scheme != "gs"):
        return f"{bucket} has versioning: unless a lifecycle rule expires old versions, {COST}. {CURE}"
    if is_soft:
        return f"{bucket} has soft delete: until its retention period ends, {COST}. {CURE}"
    seconds = _google_retention(name) if scheme == "gs" else 0
    if seconds is None:
        return (
            f"Seamark can't read whether {bucket} has soft delete, which is Google's default. If so, for 7 days "
            f"{COST}. {CURE}"
        )
    return f"{bucket} has soft delete: for {seconds / 86_400:g} days, {COST}. {CURE}" if seconds else ""


def _has_version(store: Any, key: str, version: str, *, if_refused: bool) -> bool:
    """Whether a deleted object can still be read. Some services name a version, and keep none."""
    try:
        store.get(key, options={"version": version})
    except PermissionDeniedError:
        return if_refused
    except Exception:
        return False
    return True


def _deletes_softly(store: Any, key: str) -> bool:
    """Deletes an Azure blob with a signed URL, because obstore does not pass on the header with the answer."""
    # A SAS can't sign, and an identity may lack the permission.
    with contextlib.suppress(Exception):
        request = urllib.request.Request(obstore.sign(store, "DELETE", key, timedelta(minutes=15)), method="DELETE")
        with urllib.request.urlopen(request, timeout=QUESTION_TIMEOUT) as answer:
            return bool(answer.headers["x-ms-delete-type-permanent"] == "false")
    return False


def _google_retention(name: str) -> int | None:
    """Returns the seconds of a bucket's soft delete policy; None without google-auth or ``storage.buckets.get``."""
    if uses_google_defaults():
        with contextlib.suppress(Exception):
            service = os.environ.get("GOOGLE_BASE_URL", "https://storage.googleapis.com")
            headers = {"Authorization": f"Bearer {google_token()['token']}"}
            request = urllib.request.Request(f"{service}/storage/v1/b/{name}?fields=softDeletePolicy", headers=headers)
            with urllib.request.urlopen(request, timeout=QUESTION_TIMEOUT) as answer:
                return int(json.load(answer).get("softDeletePolicy", {}).get("retentionDurationSeconds", 0))
    return None
