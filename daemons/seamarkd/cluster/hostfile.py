"""Reads a HOSTFILE: the hosts of a cluster, one per line, as ``scripts/cluster-up.sh --help`` describes it.

Hostfiles of Open MPI, DeepSpeed (``slots=8``), MPICH (``host:8``) and LSF (``host 8``) are also accepted. Only the
standard library is imported, and Python 3.8 is enough: the machine that starts a cluster may have nothing else.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from seamark._base.hostnames import normalized, parse_ip, problem_of, without_brackets
from seamark._base.text_files import decode
from seamark._base.value_checks import range_problem, suggest

KEYS = ("address", "node", "slots", "agents", "config", "keys", "seamark")
MAX_SLOTS = ("max_slots", "slots_max")
"""Open MPI's two keys for the maximum number of processes on a host."""
USER = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._@-]*")
VALUE = re.compile(r"[A-Za-z0-9_./:~+-]+")
"""Matches values that need no quoting in a shell."""
COUNTS = {"slots": (0, 65_535), "agents": (0, 64)}


class HostfileError(ValueError):
    """Raised for an invalid HOSTFILE. ``problems`` has one message per error, with the file and line."""

    def __init__(self, problems: list[str]) -> None:
        super().__init__("\n".join(problems))
        self.problems = problems


@dataclass(frozen=True)
class Host:
    line: int
    name: str
    """The host name or IP address as ssh expects it, so an IPv6 address has no brackets."""
    user: str = ""
    values: dict[str, str] = field(default_factory=dict)
    """The line's ``key=value`` pairs; the keys are in ``KEYS``."""

    @property
    def destination(self) -> str:
        return f"{self.user}@{self.name}" if self.user else self.name

    @property
    def address(self) -> str:
        """The name or address by which the other hosts reach this one."""
        return self.values.get("address", self.name)

    @property
    def has_agent(self) -> bool:
        """Whether the host runs workers. A head may have no agent, or no slots, as in Open MPI's hostfiles."""
        return "0" not in (self.values.get("agents"), self.values.get("slots"))

    @property
    def nodes(self) -> list[str]:
        """The node name of each agent on the host."""
        node = self.values.get("node", self.name)
        return [node, *(f"{node}-{number}" for number in range(1, int(self.values.get("agents", "1"))))]


@dataclass(frozen=True)
class Hostfile:
    """The hosts in the order of their lines, the head first. ``notes`` explain how Open MPI's limits were read."""

    name: str
    hosts: list[Host]
    notes: list[str]

    def at(self, host: Host, text: str) -> str:
        """Prefixes ``text`` with the file name and the line number of ``host``."""
        return _at(self.name, host.line, text)


def parse(name: str, data: bytes) -> Hostfile:
    """Parses the contents of a HOSTFILE. ``name`` is the file name to use in messages.

    Raises:
        HostfileError: the file is invalid. The exception lists every invalid line.
    """
    try:
        text = decode(data)
    except ValueError as error:
        raise HostfileError([f"{name}: {error}"]) from None
    hosts: list[Host] = []
    problems: list[str] = []
    notes: set[str] = set()
    by_name: dict[str, list[Host]] = {}
    nodes: dict[str, int] = {}
    for number, line in enumerate(text.split("\n"), 1):
        words = re.sub(r"\s*=\s*", "=", line.partition("#")[0]).split()
        if not words:
            continue
        try:
            host = _host(number, words, notes)
            _check_repeated(host, by_name, nodes)
        except ValueError as error:
            problems.append(_at(name, number, str(error)))
        else:
            hosts.append(host)
    if problems:
        raise HostfileError(problems)
    if not hosts:
        raise HostfileError([f"{name} names no host"])
    return Hostfile(name, hosts, [f"{name}: {note}" for note in sorted(notes)])


def _at(name: str, line: int, text: str) -> str:
    visible = "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in text)
    return f"{name}, line {line}: {visible}"


def _host(number: int, words: list[str], notes: set[str]) -> Host:
    user, at, place = words[0].rpartition("@")
    values: dict[str, str] = {}
    if parse_ip(place) is None and re.search(r"[^:]:[0-9]+$", place):
        place, _, slots = place.rpartition(":")
        words.insert(1, f"slots={slots}")
    elif len(words) > 1 and words[1].isdigit():
        words[1] = f"slots={words[1]}"
    if at and not USER.fullmatch(user):
        raise ValueError(f"{words[0]} is not a host name: {user or 'nothing'} before the @ is not a user name")
    if problem := _problem_of(place):
        raise ValueError(problem)
    most = ""
    for word in words[1:]:
        key, value = _pair(word)
        if key in MAX_SLOTS:
            most = value
        elif values.get(key, value) != value:
            raise ValueError(f"{key} is given twice: {values[key]} and {value}")
        else:
            values[key] = value
    if most:
        notes.add(_limit(values, most))
    return Host(number, without_brackets(place), user, values)


def _problem_of(place: str) -> str:
    address = parse_ip(place)
    if address is not None and ("%" in place or (address.version == 6 and address.is_link_local)):
        return f"{place} is valid on one network card only: write the host's name, or another of its addresses"
    problem = problem_of(place)
    if problem and "=" in place:
        return f"{problem}: write the host first in the line, then key=value"
    if problem and re.search(r"\[[0-9,-]+\]|,", place):
        return f"{problem}: write one host per line (scontrol show hostnames LIST expands Slurm's lists)"
    return problem


def _pair(word: str) -> tuple[str, str]:
    """The key and the value of ``key=value``.

    Raises:
        ValueError: it is not a pair, or the key or the value is not valid.
    """
    name, equals, value = word.partition("=")
    key = name.lower().replace("-", "_")
    if key == "address":
        value = without_brackets(value)
    if not equals or not VALUE.fullmatch(value):
        raise ValueError(f"{word}: write key=value, without blanks or quotes")
    if key in ("slots", "agents", *MAX_SLOTS):
        least, most = COUNTS["agents" if key == "agents" else "slots"]
        number = int(value) if value.isdigit() else value
        if problem := range_problem(number, "a number", least, most):
            raise ValueError(f"{word}: {problem}")
        return key, str(number)
    if key not in KEYS:
        raise ValueError(f"there is no key {name}; {suggest(key, KEYS)}")
    if key == "address" and (problem := _problem_of(value)):
        raise ValueError(problem)
    if key == "keys" and not value.startswith("/"):
        raise ValueError(f"{word}: must be an absolute path")
    return key, value


def _limit(values: dict[str, str], most: str) -> str:
    """Uses Open MPI's ``max_slots`` as ``slots`` if the line sets none, and returns a warning for the user.

    A node never gets more workers than it has slots, so ``max_slots`` has no effect if ``slots`` is set.
    """
    slots = int(values.get("slots", "0"))
    if slots > int(most):
        raise ValueError(f"slots={slots} is more than max_slots={most}")
    if slots:
        return "max_slots is ignored on lines with slots: no host gets more workers than it has slots"
    values["slots"] = most
    return "max_slots is used as slots on lines without slots"


def _check_repeated(host: Host, hosts: dict[str, list[Host]], nodes: dict[str, int]) -> None:
    """Checks ``host`` for duplicates, and records it in ``hosts`` and its node names in ``nodes``.

    Raises:
        ValueError: an earlier line has the same host or node.
    """
    named = "node" in host.values
    earlier = hosts.setdefault(normalized(host.name), [])
    for other in earlier:
        # Two users of one host may each have an agent if the agents' nodes have different names.
        if host.user == other.user or not named or "node" not in other.values:
            raise ValueError(f"{host.name} is also in line {other.line}: write it once, with slots=N for N workers")
    for node in host.nodes if named else []:
        if nodes.setdefault(node, host.line) != host.line:
            raise ValueError(f"node {node} is also in line {nodes[node]}")
    earlier.append(host)
