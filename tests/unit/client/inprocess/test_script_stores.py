"""Which TCPStores of a script are connected to the job's store."""

from __future__ import annotations

import socket
from itertools import pairwise

import pytest
import torch.distributed as dist

import seamark
from seamark import inprocess
from seamark.inprocess import script_stores
from support.suite import free_ports

HOST = "127.0.0.1"


def job_store() -> dist.TCPStore:
    """A store with a free port below its own. Below a port that the kernel has chosen, any client may have its own."""
    port = next(port for below, port in pairwise(free_ports(20)) if below == port - 1)
    return dist.TCPStore(HOST, port, is_master=True, wait_for_workers=False)


def test_a_script_that_is_not_for_nvrx_has_its_own_store_on_a_free_port(monkeypatch: pytest.MonkeyPatch) -> None:
    job = job_store()
    job.set("whose", "the job's")
    monkeypatch.setenv("SEAMARK_STORE", f"{HOST}:{job.port}")
    monkeypatch.setattr(script_stores, "_distances", {0})
    seamark.Wrapper()
    assert not dist.TCPStore(HOST, job.port - 1, 1, True, wait_for_workers=False).check(["whose"])


def test_a_script_for_nvrx_may_make_its_store_before_the_wrapper(monkeypatch: pytest.MonkeyPatch) -> None:
    job = job_store()
    job.set("whose", "the job's")
    monkeypatch.setenv("SEAMARK_STORE", f"{HOST}:{job.port}")
    monkeypatch.setattr(dist.TCPStore, "__init__", vars(dist.TCPStore)["__init__"])  # restored afterwards
    monkeypatch.setattr(script_stores, "_distances", set())
    with pytest.raises(RuntimeError, match="EADDRINUSE"):
        dist.TCPStore(HOST, job.port, 1, True, wait_for_workers=False)
    assert inprocess.CallWrapper is seamark.CallWrapper
    assert dist.TCPStore(HOST, job.port, 1, True, wait_for_workers=False).get("whose") == b"the job's"
    assert not dist.TCPStore(HOST, job.port - 1, 1, True, wait_for_workers=False).check(["whose"]), "this port is free"


def test_a_script_for_nvrx_shares_only_the_store_of_its_job(monkeypatch: pytest.MonkeyPatch) -> None:
    job = job_store()
    job.set("whose", "the job's")
    monkeypatch.setenv("SEAMARK_STORE", f"{HOST}:{job.port}")
    monkeypatch.setattr(dist.TCPStore, "__init__", vars(dist.TCPStore)["__init__"])  # restored afterwards
    seamark.Wrapper(store_kwargs={"port": 1})
    for port in (job.port, job.port - 1):
        shared = dist.TCPStore(host_name=HOST, port=port, world_size=1, is_master=True, wait_for_workers=False)
        assert shared.get("whose") == b"the job's"

    listener = socket.create_server((HOST, 0))
    port = listener.getsockname()[1]
    monkeypatch.setenv("MASTER_PORT", str(port - 2))
    # With libuv, the store of torch 2.6 takes no socket.
    own = dist.TCPStore(
        HOST, port, 1, True, wait_for_workers=False, master_listen_fd=listener.detach(), use_libuv=False
    )
    assert not own.check(["whose"])
