"""HOSTFILE as other programs and editors write it; each mistake is reported with its line."""

from __future__ import annotations

import pytest

from seamarkd.cluster.host_commands import steps
from seamarkd.cluster.hostfile import Host, HostfileError, parse


def hosts(text: str | bytes) -> list[Host]:
    return parse("hosts", text if isinstance(text, bytes) else text.encode()).hosts


def problems(text: str | bytes) -> list[str]:
    with pytest.raises(HostfileError) as raised:
        hosts(text)
    return raised.value.problems


@pytest.mark.parametrize(
    ("line", "destination", "address", "slots"),
    [
        ("gpu-01", "gpu-01", "gpu-01", ""),
        ("\tgpu-01\t slots=8 \t", "gpu-01", "gpu-01", "8"),
        ("\u00a0gpu-01\u00a0slots = 08 # the head", "gpu-01", "gpu-01", "8"),
        ("GPU-01 Slots=8#the head", "GPU-01", "GPU-01", "8"),
        ("gpu-01:8", "gpu-01", "gpu-01", "8"),
        ("gpu-01 8", "gpu-01", "gpu-01", "8"),
        ("gpu-01:8 slots=8", "gpu-01", "gpu-01", "8"),
        ("gpu-01 slots=4 max-slots=8", "gpu-01", "gpu-01", "4"),
        ("gpu-01 max_slots=8", "gpu-01", "gpu-01", "8"),
        ("me@gpu-01.example.org address=10.0.0.1", "me@gpu-01.example.org", "10.0.0.1", ""),
        ("me@corp.org@gpu-01:2", "me@corp.org@gpu-01", "gpu-01", "2"),
        ("10.0.0.1:8", "10.0.0.1", "10.0.0.1", "8"),
        ("fd00::1", "fd00::1", "fd00::1", ""),
        ("fd00::1:8", "fd00::1:8", "fd00::1:8", ""),
        ("me@[fd00::1]", "me@fd00::1", "fd00::1", ""),
        ("[fd00::1]:8", "fd00::1", "fd00::1", "8"),
        ("gpu-01 address=[fd00::1]", "gpu-01", "fd00::1", ""),
    ],
)
def test_a_line_gives_the_destination_address_and_slots_of_a_host(
    line: str, destination: str, address: str, slots: str
) -> None:
    (host,) = hosts(f"\n{line}\n\n")
    assert (host.line, host.destination, host.address) == (2, destination, address)
    assert host.values.get("slots", "") == slots


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("gpu-[01-04]", "gpu-[01-04] is not a host name: write one host per line"),
        ("gpu-01,gpu-02", "write one host per line"),
        ("slots=8 gpu-01", "write the host first in the line"),
        ("gpu-01 user=me", "there is no key user; there are address, node, "),
        ("gpu-01 slot=8", "there is no key slot; did you mean slots?"),
        ("gpu-01 slots='8'", "slots='8': write key=value, without blanks or quotes"),
        ("gpu-01 agents=65", "agents=65: must be a number from 0 to 64"),
        ("gpu-01:99999", "slots=99999: must be a number from 0 to 65535"),
        ("gpu-01:4 slots=8", "slots is given twice: 4 and 8"),
        ("gpu-01 slots=8 max_slots=4", "slots=8 is more than max_slots=4"),
        ("10.0.0.300", "10.0.0.300 is not an IPv4 address"),
        ("192.168.001.010", "without leading zeros"),
        ("fe80::1", "fe80::1 is valid on one network card only"),
        ("fd00::1%$(reboot)", "is valid on one network card only"),
        ("@gpu-01", "@gpu-01 is not a host name"),
        ("gpu-01 address=a;b", "write key=value"),
        ("gpu-01 address=-x", "-x is not a host name"),
        ("café-01", "café-01 is not a host name: it has é (U+00E9)"),
        ("gpu\u200b-01", "gpu\\u200b-01 is not a host name: it has \\u200b (U+200B)"),
        ("\x1b[32mgpu-01", "\\x1b[32mgpu-01 is not a host name"),
    ],
)
def test_an_invalid_line_is_refused_with_its_number_and_the_reason(text: str, said: str) -> None:
    (problem,) = problems(f"head\n{text}\n")
    assert problem.startswith("hosts, line 2: ")
    assert said in problem


@pytest.mark.parametrize("again", ["GPU-01", "gpu-01.", "gpu-01 slots=4", "me@gpu-01 node=b"])
def test_a_duplicate_host_is_refused(again: str) -> None:
    (problem,) = problems(f"gpu-01\ngpu-02\n{again}")
    assert problem.startswith("hosts, line 3: ")
    assert "is also in line 1: write it once, with slots=N for N workers" in problem


def test_duplicate_addresses_and_node_names_are_found_in_any_spelling() -> None:
    assert "is also in line 1" in problems("fd00::1\n[fd00:0:0::1]")[0]
    assert problems("a node=x agents=2\nb node=x-1") == ["hosts, line 2: node x-1 is also in line 1"]
    assert len(hosts("me@a node=x\nyou@a node=y")) == 2


def test_all_mistakes_are_reported_at_once() -> None:
    assert [problem.partition(": ")[0] for problem in problems("a;b\ngpu-01\ngpu-01 x=1\n")] == [
        "hosts, line 1",
        "hosts, line 3",
    ]
    assert problems("# nothing\n") == ["hosts names no host"]


def test_the_treatment_of_max_slots_is_noted_once() -> None:
    read = parse("hosts", b"a slots=2 max_slots=4\nb slots=2 max_slots=4\nc max_slots=4\n")
    assert read.notes == [
        "hosts: max_slots is ignored on lines with slots: no host gets more workers than it has slots",
        "hosts: max_slots is used as slots on lines without slots",
    ]


def test_ipv6_is_in_brackets_before_a_port_and_nowhere_else() -> None:
    head, other = steps(parse("hosts", b"me@[fd00::1]\nfd00::2\n"), insecure=True)
    for step, address in ((head, "fd00::1"), (other, "fd00::2")):
        assert "SEAMARK_LIGHTHOUSE_ADDRESS='tcp://[fd00::1]:29710' " in step.up
        assert f"SEAMARK_AGENT_HOST={address} " in step.up
    assert (head.destination, other.destination) == ("me@fd00::1", "fd00::2")


def test_all_hosts_need_keys_or_insecure() -> None:
    assert len(steps(parse("hosts", b"LOCALHOST\n::1\nip6-localhost\n127.0.0.2\n"), insecure=True)) == 4
    with pytest.raises(HostfileError, match="^hosts, line 1: 127.0.0.1 would listen without keys") as raised:
        steps(parse("hosts", b"10.0.0.1 address=127.0.0.1\ngpu-01\ngpu-02\n"))
    assert sum("add --keys" in problem for problem in raised.value.problems) == 1


def test_with_keys_each_node_needs_a_name_that_a_key_can_have() -> None:
    head, other = steps(parse("hosts", b"gpu-01\ngpu-02 keys=/keys\n"), keys=True)
    assert "SEAMARK_PEER=gpu-02" in head.up.split()
    assert {"SEAMARK_AGENT_NODE=gpu-02", "SEAMARK_SECURITY_KEYS=/keys"} <= set(other.up.split())
    with pytest.raises(HostfileError, match="set another name with node=NAME"):
        steps(parse("hosts", b"fd00::1\n"), keys=True)
