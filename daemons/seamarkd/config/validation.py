"""Checks the values of settings. Each mistake becomes a sentence that says what to write instead."""

from __future__ import annotations

import os
import re
import urllib.parse
from collections.abc import Mapping
from typing import Any

from seamark._base.hostnames import is_loopback, normalized, problem_of
from seamark._base.value_checks import range_problem, suggest
from seamark._protocol.sockets import check_address
from seamarkd.config.metrics_address import metrics_endpoint
from seamarkd.config.notice_source import METADATA_SERVICES, cloud_of
from seamarkd.config.settings import ADDRESSES, CHOICES, DIRECTORIES, HEALTH_CHECKS, KEYS, METRICS, ROLES
from seamarkd.config.shared_suite import group_id
from seamarkd.config.web_address import web_endpoint

WILDCARDS = ("*", "0.0.0.0", "::")
MAX_NODE_NAME = 190
"""Maximum length of a node name. The protocol allows 200 characters, and additional agents append a number."""
TYPE_NAMES = {
    str: "text in quotes",
    int: "a whole number",
    bool: "true or false",
    float: "a number of seconds",
    list[str]: "a list of quoted strings",
}
RANGES: dict[str, tuple[str, float, float]] = {
    "lighthouse.beat_interval": ("a number of seconds", 0.02, 10),
    "lighthouse.agent_grace": ("a number of seconds", 1, 3_600),
    "agent.health_interval": ("a number of seconds", 1, 86_400),
    "agent.health_timeout": ("a number of seconds", 0.1, 3_600),
    "agent.slots": ("a number of slots (0: automatic)", 0, 65_535),
    "suite.agents": ("a number of agents", 1, 64),
    "log.worker_max_bytes": ("a number of bytes", 1 << 20, 1 << 40),
    "log.worker_generations": ("a number of generations", 1, 1_000),
}
NOT_LOOPBACK = (
    "can be reached from other machines. Without keys, every machine that reaches it can control the jobs. Make keys "
    "(seamark keys init) and set security.keys to their directory, or use 127.0.0.1. If you trust every machine on "
    "this network, --insecure (security.insecure = true) allows connections without encryption and without keys"
)


def find_problems(values: Mapping[str, object]) -> list[tuple[str, str]]:
    """Returns a (key, error message) pair for each invalid setting. ``values`` must contain all settings."""
    problems: list[tuple[str, str]] = []
    endpoints: dict[str, list[tuple[str, str]]] = {}
    pages: dict[str, list[tuple[str, str]]] = {}
    for key, value in values.items():
        if problem := _value_problem(key, value):
            problems.append((key, problem))
        elif isinstance(value, list):
            problem_of_one = _role_problem if key == "suite.roles" else _health_check_problem
            problems += [(key, problem) for problem in map(problem_of_one, value) if problem]
        elif key in ADDRESSES and value:
            try:
                endpoints[key] = [parse_endpoint(address, ADDRESSES[key]) for address in _each(str(value))]
            except ValueError as error:
                problems.append((key, str(error)))
        elif key == "web.address":
            try:
                web_endpoint(str(value))
            except ValueError as error:
                problems.append((key, str(error)))
        elif key in METRICS and value:
            try:
                pages[key] = [metrics_endpoint(str(value), METRICS[key])]
            except ValueError as error:
                problems.append((key, str(error)))
    places = endpoints | pages
    keys = list(places)
    problems += [
        (second, f"is the same address as {first} ({values[second]}): each needs its own")
        for index, second in enumerate(keys)
        for first in keys[:index]
        if any(_collide(place, other) for place in places[first] for other in places[second])
    ]
    if not any(key in ADDRESSES for key, _ in problems):
        problems += heads_problems(endpoints)
    wrong = {key for key, _ in problems}
    if values["security.group"] and "security.group" not in wrong:
        problems += _sharing_problems(values)
    if values["security.insecure"] is not True and not values["security.keys"]:
        reachable = [
            key for key, places in endpoints.items() if any(port and not is_loopback(host) for host, port in places)
        ]
        if "agent.host" not in wrong and not is_loopback(str(values["agent.host"])):
            reachable.append("agent.host")
        problems += [(key, f"{values[key]} {NOT_LOOPBACK}") for key in reachable]
    return problems


def heads_problems(endpoints: Mapping[str, list[tuple[str, str]]]) -> list[tuple[str, str]]:
    """Validates the addresses of a multi-head cluster. ``endpoints`` maps settings to (host, port) pairs."""
    several = {key: places for key, places in endpoints.items() if len(places) > 1}
    problems = []
    for key, places in several.items():
        if len(set(places)) < len(places):
            problems.append((key, "has the same address twice: each head needs its own"))
        elif any(not port for _, port in places):
            problems.append((key, "several heads need tcp:// addresses"))
        elif any(host in WILDCARDS for host, _ in places):
            problems.append((key, "with several heads, name the host in each address instead of a wildcard"))
        elif wrong := [other for other in ADDRESSES if _hosts(endpoints.get(other, [])) != _hosts(places)]:
            problems.append((key, f"has other hosts than {wrong[0]}: write the same heads in the same order"))
    return problems


def _hosts(places: list[tuple[str, str]]) -> list[str]:
    return [host for host, _ in places]


def _each(value: str) -> list[str]:
    return [value] if value.startswith("ipc://") else value.split(",")


def _value_problem(key: str, value: object) -> str:
    """Validates one value, and returns an error message or an empty string. ``parse_endpoint`` checks addresses."""
    if not _has_type(value, KEYS[key].type):
        return f"must be {TYPE_NAMES[KEYS[key].type]}, not {value!r}"
    if key in RANGES:
        return range_problem(value, *RANGES[key])
    if not isinstance(value, str):
        return ""
    if not value.isprintable():
        return f"has a character that can't be printed: {value!r}"
    if key == "agent.node" and len(value) > MAX_NODE_NAME:
        return f"can have at most {MAX_NODE_NAME} characters, not {len(value)}"
    if key == "agent.host":
        problem = problem_of(value) if value else "must not be empty"
        return f"{problem}: write the name or address by which other hosts reach this one" if problem else ""
    if key == "suite.peer":
        return problem_of(value) if value else ""
    if key == "coordinator.database":
        return _database_problem(value) if value else ""
    if key in CHOICES and value not in CHOICES[key]:
        return f"must be one of {', '.join(CHOICES[key])}, not {value!r}"
    if not value or os.path.isabs(value):
        return ""
    if key in DIRECTORIES:
        return f"must be an absolute path, not {value}"
    if key == "agent.preemption_notice" and not is_url(cloud[1] if (cloud := cloud_of(value)) else value):
        clouds = ", ".join(METADATA_SERVICES)
        return f"must be the absolute path of a file, an http:// address, or one of {clouds}, not {value}"
    return ""


def _database_problem(url: str) -> str:
    """Returns the error in a database URL, or an empty string. The URL is not quoted, as it may contain a password."""
    if not url.startswith(("postgresql://", "postgres://")):
        return "must be like postgresql://USER@HOST/DATABASE, or empty for an SQLite file"
    try:
        urllib.parse.unquote(url, errors="strict")
    except UnicodeDecodeError:
        is_text = False
    else:
        is_text = not re.search("%(?![0-9A-Fa-f]{2})", url)
    return "" if is_text else "has an invalid percent escape: write %25 for a % in the password"


def _sharing_problems(values: Mapping[str, object]) -> list[tuple[str, str]]:
    """Validates a shared cluster's settings. It needs unix sockets, where the kernel identifies the connecting user."""
    problems = [
        (key, f"{values[key]}: a shared cluster uses unix sockets: remove {key} or security.group")
        for key in ADDRESSES
        if str(values[key]).startswith("tcp://")
    ]
    try:
        group_id(str(values["security.group"]))
    except ValueError as error:
        problems.append(("security.group", str(error)))
    return problems


def is_url(text: str) -> bool:
    """Whether this is an http or https address with a host."""
    try:
        parts = urllib.parse.urlsplit(text)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and (parts.port or 1) > 0
    except ValueError:  # a wrong port, or wrong brackets
        return False


def _has_type(value: object, kind: Any) -> bool:
    if kind == list[str]:
        return isinstance(value, list) and all(type(item) is str for item in value)
    return type(value) is kind


def _role_problem(role: str) -> str:
    return "" if role in ROLES else f"there is no role {role!r}; there are {', '.join(ROLES)}"


def _health_check_problem(check: str) -> str:
    """Returns an error message unless ``check`` is a built-in health check or an absolute path.

    The agent checks later whether the file is executable.
    """
    if check in HEALTH_CHECKS or (os.path.isabs(check) and check.isprintable()):
        return ""
    hint = suggest(check, HEALTH_CHECKS)
    return f"{check!r} is neither one of Seamark's checks nor the absolute path of an executable file; {hint}"


def parse_endpoint(address: str, usual_port: str) -> tuple[str, str]:
    """The host and port of a tcp address; the path and an empty port of an ipc address.

    Raises:
        ValueError: ZeroMQ can't use the address; the message says how to write it.
    """
    scheme, separator, rest = address.partition("://")
    if scheme == "ipc":
        check_address(address)
        if not rest.startswith("/"):
            raise ValueError(f"{address}: ipc:// needs an absolute path")
        return rest, ""
    if not separator and re.fullmatch(r"(\[.+\]|[^:/]+):[0-9]+", address):
        raise ValueError(f"{address}: write tcp://{address}")
    if scheme != "tcp" or not separator:
        raise ValueError(f"{address!r}: an address begins with tcp:// or ipc://, as in tcp://127.0.0.1:{usual_port}")
    host, colon, port = rest.rpartition(":")
    if rest.count(":") > 1 and not host.startswith("["):
        raise ValueError(f"{address}: write an IPv6 address in brackets, as in tcp://[::1]:{usual_port}")
    if not colon or rest.endswith("]"):
        raise ValueError(f"{address}: the port is missing, as in {address}:{usual_port}")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65_536):
        raise ValueError(f"{address}: the port must be a number from 1 to 65535")
    if problem := "" if host == "*" else problem_of(host) if host else "the host is missing":
        raise ValueError(f"{address}: {problem}")
    return ("127.0.0.1" if host.lower() == "localhost" else normalized(host)), str(int(port))


def _collide(first: tuple[str, str], second: tuple[str, str]) -> bool:
    return first == second or (first[1] == second[1] != "" and bool({first[0], second[0]} & set(WILDCARDS)))
