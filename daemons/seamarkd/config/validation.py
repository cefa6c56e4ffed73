"""Checks what the types of the settings can't express, such as addresses. Each message says what to write instead."""

from __future__ import annotations

import os
import re
import urllib.parse
from collections.abc import Mapping

from seamark._base.hostnames import is_loopback, normalized, problem_of
from seamark._base.value_checks import suggest
from seamark._protocol.setting_sources import DIRECTORIES
from seamark._protocol.sockets import check_address
from seamarkd.config.metrics_address import metrics_endpoint
from seamarkd.config.notice_source import METADATA_SERVICES, cloud_of
from seamarkd.config.settings import ADDRESSES, HEALTH_CHECKS, METRICS, ROLES, Settings, SettingsError
from seamarkd.config.shared_suite import group_id
from seamarkd.config.web_address import web_endpoint

WILDCARDS = ("*", "0.0.0.0", "::")
NOT_LOOPBACK = (
    "can be reached from other machines. Without keys, every machine that reaches it can control the jobs. Make keys "
    "(seamark keys init) and set security.keys to their directory, or remove this setting. If you trust every machine "
    "on this network, --insecure (security.insecure = true) allows connections without encryption and without keys"
)
OPEN_TO_USERS = (
    "has no keys, so every user of this host could run programs as you. Remove the address, which selects a private "
    "socket, or make keys (seamark keys init) and set security.keys. If you trust all these users, add --insecure"
)


def find_problems(values: Mapping[str, object]) -> list[tuple[str, str]]:
    """Returns a (key, error message) pair for each invalid setting. ``values`` has all settings, converted."""
    problems: list[tuple[str, str]] = []
    endpoints: dict[str, list[tuple[str, str]]] = {}
    pages: dict[str, list[tuple[str, str]]] = {}
    for key, value in values.items():
        if isinstance(value, list):
            problem_of_one = _role_problem if key == "suite.roles" else _health_check_problem
            problems += [(key, problem) for problem in map(problem_of_one, value) if problem]
        if not isinstance(value, str):
            continue
        try:
            if problem := _text_problem(key, value):
                problems.append((key, problem))
            elif key in ADDRESSES and value:
                endpoints[key] = [parse_endpoint(address, ADDRESSES[key]) for address in _each(value)]
            elif key in METRICS and value:
                pages[key] = [metrics_endpoint(value, METRICS[key])]
            elif key == "web.address":
                web_endpoint(value)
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


def check_coordinator_access(settings: Settings) -> None:
    """Refuses to start a cluster in which every user of this host could run programs, unless the settings allow that.

    Raises:
        SettingsError: the coordinator has a TCP port without keys.
    """
    address = settings.coordinator.address
    if address.startswith("tcp://") and not (settings.security.keys or settings.security.insecure):
        raise SettingsError([f"coordinator.address: {address} {OPEN_TO_USERS}"])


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


def _text_problem(key: str, value: str) -> str:
    """Validates one text, and returns an error message or an empty string. ``parse_endpoint`` checks addresses."""
    if not value.isprintable():
        return f"has a character that can't be printed: {value!r}"
    if key == "agent.host":
        problem = problem_of(value) if value else "must not be empty"
        return f"{problem}: write the name or address by which other hosts reach this one" if problem else ""
    if key == "suite.peer":
        return problem_of(value) if value else ""
    if key == "coordinator.database":
        return _database_problem(value) if value else ""
    if not value or os.path.isabs(value):
        return ""
    if key in DIRECTORIES:
        return f"must be an absolute path, not {value}"
    if key == "agent.preemption_notice" and not _names_web_page(value):
        clouds = ", ".join(METADATA_SERVICES)
        return f"must be the absolute path of a file, an http:// address, or one of {clouds}, not {value}"
    return ""


def _names_web_page(notice: str) -> bool:
    cloud = cloud_of(notice)
    return is_url(cloud[1] if cloud else notice)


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
    if not host:
        raise ValueError(f"{address}: the host is missing")
    if host != "*" and (problem := problem_of(host)):
        raise ValueError(f"{address}: {problem}")
    return ("127.0.0.1" if host.lower() == "localhost" else normalized(host)), str(int(port))


def _collide(first: tuple[str, str], second: tuple[str, str]) -> bool:
    return first == second or (first[1] == second[1] != "" and bool({first[0], second[0]} & set(WILDCARDS)))
