"""The version and commit of this Seamark."""

from __future__ import annotations

from seamark._protocol.releases import VERSION
from seamarkd.revision import revision

_commit = revision()
SOFTWARE = f"seamark {VERSION} ({_commit})" if _commit else f"seamark {VERSION}"
"""The version and commit string. It is read once at import, since an upgrade replaces a running daemon's files."""
