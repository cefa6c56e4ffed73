"""By which address and interface a host is reached: Debian's own names, several networks, IPv6."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from seamark._protocol import interfaces
from seamark._protocol.interfaces import (
    Interface,
    host_of,
    interface_with,
    listening,
    own_network_address,
    reachable,
    torch_sockets,
)

LO = Interface("lo", ("127.0.0.1", "::1"))
ETH0 = Interface("eth0", ("10.77.0.11", "fd77::11", "fe80::11"), default=True)
DOCKER = Interface("docker0", ("172.17.0.1",), bridge=True)


@pytest.mark.parametrize(
    ("found", "address"),
    [
        ([LO], None),
        ([LO, ETH0], "10.77.0.11"),
        ([LO, DOCKER, ETH0], "10.77.0.11"),
        ([LO, DOCKER, ETH0._replace(default=False)], "10.77.0.11"),
        ([LO, Interface("wg0", ("10.8.0.2",), default=True, tunnel=True), ETH0._replace(default=False)], "10.77.0.11"),
        # A hypervisor's network card is part of a bridge, which has the address.
        (
            [LO, Interface("virbr0", ("192.168.122.1",), bridge=True), ETH0._replace(name="br0", bridge=True)],
            "10.77.0.11",
        ),
        # The head of a cluster: a public network, and the private one of the nodes.
        ([LO, Interface("eth0", ("8.8.4.4",), default=True), Interface("eth1", ("10.0.0.1",))], "10.0.0.1"),
        ([LO, Interface("eth0", ("8.8.4.4",), default=True), DOCKER], "8.8.4.4"),
        # A management network with the way out, and a fast one without.
        ([LO, Interface("ib0", ("10.9.0.1",)), ETH0], "10.77.0.11"),
        ([LO, Interface("eth0", ("fe80::11", "fd77::11"))], "fd77::11"),
        ([LO, Interface("eth0", ("169.254.1.2",))], None),
        ([LO, Interface("tun0", ("10.99.0.1",), tunnel=True)], "10.99.0.1"),
    ],
)
def test_the_own_address_is_the_one_that_other_hosts_most_likely_reach(
    found: list[Interface], address: str | None
) -> None:
    assert own_network_address(found) == address


@pytest.mark.parametrize(
    ("host", "found", "source", "address"),
    [
        ("d-01", ["127.0.1.1"], "10.77.0.11", "10.77.0.11"),
        ("d-01", ["127.0.1.1"], None, "127.0.1.1"),
        ("d-01", ["127.0.1.1", "10.77.0.11"], "192.168.1.1", "10.77.0.11"),
        ("d-01", ["10.1.0.1", "10.2.0.1"], "10.2.0.1", "10.2.0.1"),
        ("d-01", ["10.1.0.1", "fd77::11"], "fd77::11", "fd77::11"),
        ("localhost", ["127.0.0.1", "::1"], "10.77.0.11", "127.0.0.1"),
        ("localhost.localdomain", ["127.0.0.1"], "10.77.0.11", "127.0.0.1"),
        ("127.0.1.1", ["127.0.1.1"], "10.77.0.11", "127.0.1.1"),
        ("localhost-7", ["127.0.1.1"], "10.77.0.11", "10.77.0.11"),
    ],
)
def test_a_host_name_that_resolves_to_loopback_is_replaced_by_a_reachable_address(
    host: str, found: list[str], source: str | None, address: str
) -> None:
    assert reachable(host, found, source) == address


@pytest.mark.parametrize(
    ("host", "found", "addresses"),
    [
        ("d-01", ["127.0.1.1"], ["10.77.0.11", "127.0.1.1"]),
        ("d-01", ["10.77.0.11"], ["10.77.0.11"]),
        ("d-01", ["10.77.0.11", "fd77::11"], ["10.77.0.11"]),
        ("d-01", ["127.0.1.1", "fd77::11"], ["fd77::11", "127.0.1.1"]),
        ("d-01", ["10.77.0.12", "10.77.0.11"], ["10.77.0.11"]),
        ("d-01", ["10.77.0.12"], ["10.77.0.12"]),
        ("localhost", ["127.0.0.1", "::1"], ["127.0.0.1"]),
    ],
)
def test_a_service_listens_on_the_addresses_of_its_host_name(host: str, found: list[str], addresses: list[str]) -> None:
    assert listening(host, found, {*LO.addresses, *ETH0.addresses}, "10.77.0.11") == addresses


def test_the_host_is_parsed_from_an_endpoint() -> None:
    endpoints = ("tcp://d-01:29710", "tcp://[fd77::11]:29710", "tcp://*:1", "ipc:///run/agent")
    assert [host_of(endpoint) for endpoint in endpoints] == ["d-01", "fd77::11", "*", ""]


def test_the_interface_is_found_by_its_address() -> None:
    own = {interface.name: interface.addresses for interface in (LO, ETH0, DOCKER)}
    assert interface_with("fd77::11", own) == "eth0"
    assert interface_with("10.0.0.1", own) is None


def test_loopback_is_found_among_the_real_interfaces() -> None:
    assert {"127.0.0.1"} <= set(interfaces.interface_addresses()["lo"])
    assert interfaces.interface_towards("127.0.0.1") == "lo"
    assert interfaces.look_up("localhost")[0] == interfaces.address_of("localhost") == "127.0.0.1"
    assert interfaces.own_address("localhost", "tcp://127.0.0.1:29710") == "127.0.0.1"
    assert interfaces.own_address("127.0.0.1", "tcp://*:29710") == interfaces.address_of("127.1") == "127.0.0.1"


def test_an_unknown_name_stays_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    assert interfaces.address_of("nowhere") == interfaces.own_address("nowhere", "tcp://*:1") == "nowhere"
    assert interfaces.listening_addresses("nowhere") == ["nowhere"]


def test_a_name_is_looked_up_again_until_it_resolves_or_the_time_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [[], ["10.77.0.12"]]
    monkeypatch.setattr(interfaces, "look_up", lambda host: answers.pop(0))
    assert interfaces.wait_for_name("d-02") == ["10.77.0.12"]
    monkeypatch.setattr(interfaces, "look_up", lambda host: [])
    monkeypatch.setattr(interfaces, "NAME_TIMEOUT", 0.0)
    assert interfaces.wait_for_name("d-02") == []


@pytest.mark.parametrize(("addresses", "needed"), [(("fd77::11",), True), (("10.77.0.11", "fd77::11"), False)])
def test_an_unresolved_name_needs_ipv6_only_on_a_host_without_ipv4(
    monkeypatch: pytest.MonkeyPatch, addresses: tuple[str, ...], needed: bool
) -> None:
    monkeypatch.setattr(interfaces, "look_up", lambda host: [])
    monkeypatch.setattr(interfaces, "_has_ipv6_network", lambda: True)
    monkeypatch.setattr(interfaces, "interfaces_up", lambda: [LO, Interface("eth0", addresses)])
    assert interfaces.needs_ipv6("d-02") is needed


def test_torch_uses_the_interface_towards_the_other_hosts(tmp_path: Path) -> None:
    assert torch_sockets("eth0", {"HOME": str(tmp_path)}) == {
        "GLOO_SOCKET_IFNAME": "eth0",
        "TP_SOCKET_IFNAME": "eth0",
        "NCCL_SOCKET_IFNAME": "=eth0",
    }


def test_socket_interfaces_that_the_user_set_are_kept(tmp_path: Path) -> None:
    chosen = {"HOME": str(tmp_path), "GLOO_SOCKET_IFNAME": "ib0", "NCCL_SOCKET_IFNAME": "ib"}
    assert torch_sockets("eth0", chosen) == {"TP_SOCKET_IFNAME": "eth0"}


def test_a_socket_interface_in_the_nccl_config_file_is_kept(tmp_path: Path) -> None:
    (tmp_path / ".nccl.conf").write_text("NCCL_DEBUG=WARN\nNCCL_SOCKET_IFNAME==ib0\n")
    assert "NCCL_SOCKET_IFNAME" not in torch_sockets("eth0", {"HOME": str(tmp_path)})
    (tmp_path / "other").write_text("# NCCL_SOCKET_IFNAME=ib0\n")
    elsewhere = {"HOME": str(tmp_path), "NCCL_CONF_FILE": str(tmp_path / "other")}
    assert "NCCL_SOCKET_IFNAME" in torch_sockets("eth0", elsewhere)
