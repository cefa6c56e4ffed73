"""Renders the templates. Text is escaped everywhere: no template marks anything as safe."""

from __future__ import annotations

import re
import time
from typing import Any
from urllib.parse import quote

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from seamark._base.shell import seamark_command
from seamarkd.common.counts import counted

_REGION = re.compile(r"<!--(\w+)-->\s*(.*?)\s*<!--/-->", re.DOTALL)


def date_time(at: float | None) -> Markup:
    """A Unix time as ``14:05:09``, with the date before it unless it is today's."""
    if at is None:
        return Markup("earlier")
    local = time.localtime(at)
    form = "%H:%M:%S" if local[:3] == time.localtime()[:3] else "%d %b %H:%M"
    machine = time.strftime("%Y-%m-%dT%H:%M:%S%z", local)
    return Markup('<time datetime="{}">{}</time>').format(machine, time.strftime(form, local))


def day_time(at: float) -> str:
    """A Unix time as ``14:05``, with the date before it unless it is today's."""
    local = time.localtime(at)
    return time.strftime("%H:%M" if local[:3] == time.localtime()[:3] else "%d %b %H:%M", local)


def _hours(hours: float) -> str:
    """Formats a duration in hours, for example as ``1,234 h``, ``2.5 h``, ``3.1 min`` or ``0``."""
    if hours >= 100:
        return f"{hours:,.0f} h"
    return f"{hours:.1f} h" if hours >= 1 else f"{hours * 60:.1f} min" if hours else "0"


def _path(text: str) -> str:
    """Percent-encodes ``text`` for use as one URL path segment."""
    return quote(text, safe="")


ENVIRONMENT = Environment(
    loader=PackageLoader("seamarkd.web"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
ENVIRONMENT.filters |= {"when": date_time, "day_time": day_time, "hours": _hours, "counted": counted, "path": _path}
ENVIRONMENT.globals["seamark_command"] = seamark_command
ENVIRONMENT.globals["zone"] = lambda: time.strftime("%Z")


def whole_page(name: str, content: dict[str, Any]) -> str:
    """The HTML of a page."""
    return ENVIRONMENT.get_template(name).render(content)


def regions(name: str, content: dict[str, Any]) -> dict[str, str]:
    """Renders a page and returns the HTML of its live regions, keyed by element id.

    In the templates, a region starts with an HTML comment that contains the id. Untrusted text is escaped, so it can't
    contain such a comment.
    """
    return dict(_REGION.findall(whole_page(name, content)))
