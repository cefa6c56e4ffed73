"""Workers and stores that are forked from a keeper that has preloaded torch."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from seamarkd.agent.actions.keeper_answers import KeeperError
from support.keepers import (
    DEADLINE,
    FORCE_EXEC,
    Session,
    connection,
    keeper,
    play,
    running,
)

pytestmark = pytest.mark.integration


class TorchKeeper:
    """A keeper with torch preloaded, which several tests share, each as a newer agent."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._epoch = 1
        self._session = Session(directory)

    async def spawn(self) -> None:
        began = time.monotonic()
        await self._session.spawn(preload=None)
        ready = self._session.client.ready
        imports = ", ".join(f"{name} {seconds:.2f}" for name, seconds in ready.modules)
        print(f"spawn to ready: {time.monotonic() - began:.2f} s (imports: {imports})")
        assert ready.forks, ready.reason
        self._session.client.close()

    def agent(self) -> contextlib.AbstractAsyncContextManager[Session]:
        self._epoch += 1
        return connection(self.directory, self._epoch)

    async def stop(self) -> None:
        async with self.agent() as session:
            assert await session.client.stop(0) == []


@pytest.fixture(scope="module")
def torch_keeper() -> Iterator[TorchKeeper]:
    shared = TorchKeeper(Path(tempfile.mkdtemp(prefix="keeper-")))
    play(shared.spawn())
    yield shared
    play(shared.stop())
    shutil.rmtree(shared.directory)


def test_a_preloaded_worker_prints_its_first_line_soon(torch_keeper: TorchKeeper) -> None:
    async def scenario() -> None:
        async with torch_keeper.agent() as session:
            path = session.script(
                """
                import time
                now = time.monotonic()
                import os, torch, torch.distributed, torch._dynamo
                print(now, time.monotonic(), flush=True)
                os._exit(0)
                """
            )
            firsts, forks = [], []
            for number in range(10):
                exited, output = await session.run(f"quick{number}", path)
                assert exited.forked
                firsts.append(float(output.split()[1]) - exited.forked_at)
                forks.append(exited.fork_seconds)
            for what, times in (("fork", forks), ("fork to first line with torch imported", firsts)):
                print(f"{what}: median {sorted(times)[5] * 1e3:.1f} ms, max {max(times) * 1e3:.1f} ms")
            assert sorted(firsts)[5] < 1.0

    play(scenario())


def test_forked_and_execed_workers_compute_the_same_bits_and_draw_other_numbers(torch_keeper: TorchKeeper) -> None:
    async def scenario() -> None:
        async with torch_keeper.agent() as session:
            path = session.script(
                """
                import hashlib, os, random, sys
                import numpy
                import torch
                generator = torch.Generator().manual_seed(1)
                a = torch.randn(701, 701, generator=generator)
                x = torch.softmax(a @ a.T / 30, -1) @ a
                b = numpy.random.RandomState(0).rand(1500, 1500)
                digest = hashlib.sha256(x.numpy().tobytes() + x.sum().numpy().tobytes() + (b @ b).tobytes())
                print(torch.get_num_threads(), digest.hexdigest())
                print(random.random(), numpy.random.rand(), torch.rand(1).item(), torch.initial_seed(), flush=True)
                os._exit(0)
                """
            )
            (forked, one), (again, two), (execed, three) = [
                await session.run(f"bits{number}", path, num_threads=2, env=env)
                for number, env in enumerate(({}, {}, FORCE_EXEC))
            ]
            assert (forked.forked, again.forked, execed.forked) == (True, True, False)
            same = {output.splitlines()[0] for output in (one, two, three)}
            assert len(same) == 1, same
            assert same.pop().startswith("2 ")
            drawn = [output.splitlines()[1].split() for output in (one, two, three)]
            for column in zip(*drawn, strict=True):
                assert len(set(column)) == 3, column

    play(scenario())


def test_what_a_script_sets_before_it_imports_torch_has_its_effect(torch_keeper: TorchKeeper) -> None:
    """Or the log names it; as the first thing that it imports of torch may be any part of it."""

    async def scenario() -> None:
        async with torch_keeper.agent() as session:
            path = session.script(
                """
                import importlib.util, os, sys, tempfile
                assert "torch" not in sys.modules
                assert importlib.util.find_spec("torch").submodule_search_locations
                os.environ.update(
                    PYTORCH_JIT="0", TORCH_COMPILE_DISABLE="1", TORCH_DISTRIBUTED_DEBUG="DETAIL", OMP_NUM_THREADS="2",
                    TORCH_LOGS="graph_breaks", TORCHINDUCTOR_CUDAGRAPHS="1", TMPDIR=os.getcwd(), OMP_PROC_BIND="true",
                    PYTORCH_CUDA_ALLOC_CONF="max_split_size_mb:128", NCCL_DEBUG="INFO",
                )
                from torch.utils.data import DataLoader
                import torch, torch._dynamo, torch._inductor.config, torch.distributed
                import torch._logging._internal as logs
                is_disabled = bool(torch._dynamo.config.disable)
                print(torch.get_num_threads(), is_disabled, torch._inductor.config.triton.cudagraphs)
                print(torch.distributed.get_debug_level().name, bool(torch.jit._state._enabled))
                print(logs.log_state.artifact_names, tempfile.gettempdir() == os.getcwd())
                print(importlib.util.find_spec("torch") is torch.__spec__, torch.ones(2).sum())
                """
            )
            exited, output = await session.run("environment", path)
            warning, *said = output.splitlines()
            assert (exited.status, exited.forked) == (0, True), output
            assert warning.startswith("seamark: OMP_PROC_BIND has no effect: ")
            assert said == ["2 True True", "DETAIL False", "{'graph_breaks'} True", "True tensor(2.)"]

    play(scenario())


def test_a_preloaded_worker_ends_normally_without_complaints(torch_keeper: TorchKeeper) -> None:
    async def scenario() -> None:
        async with torch_keeper.agent() as session:
            began = time.monotonic()
            exited, output = await session.run("normal", session.script("import torch; print(torch.ones(2).sum())"))
            print(f"start to exit status: {(time.monotonic() - began) * 1e3:.0f} ms")
            assert (exited.status, output) == (0, "tensor(2.)\n")
            interrupted, output = await session.run("interrupted", session.script("raise KeyboardInterrupt"))
            assert interrupted.status == -signal.SIGINT
            assert output.splitlines()[-1] == "KeyboardInterrupt"

    play(scenario())


def test_a_killed_store_comes_back_on_its_port_and_clients_wait_in_line(torch_keeper: TorchKeeper) -> None:
    async def scenario() -> None:
        async with torch_keeper.agent() as session:
            client = session.script(
                """
                import datetime, os, sys
                import torch.distributed as dist
                print("connecting", flush=True)
                store = dist.TCPStore("127.0.0.1", int(sys.argv[1]), timeout=datetime.timedelta(seconds=15))
                print(store.add("count", 1), flush=True)
                os._exit(0)
                """
            )
            first = await session.start_store("first")
            port = first.process.port
            assert port
            _, output = await session.run("client1", client, str(port))
            assert output.splitlines() == ["connecting", "1"]
            with pytest.raises(KeeperError, match=f"port {port} is served") as refusal:
                await session.start_store("second", port=port)
            assert refusal.value.code == "port_in_use"

            os.kill(first.process.pid, signal.SIGKILL)
            exited = await session.next_exit()
            assert (exited.slot, exited.status) == ("store", -signal.SIGKILL)
            await session.client.acknowledge("store", "first")
            # Nobody serves, and yet nobody is refused.
            socket.create_connection(("127.0.0.1", port), timeout=DEADLINE).close()
            await session.start("client2", client, str(port))
            await session.printed("client2")
            second = await session.start_store("second", port=port)
            assert second.process.port == port
            assert second.process.forked
            assert (await session.next_exit()).slot == "client2"
            # The first store's memory is gone, its port is not.
            assert session.log("client2").read_text().splitlines() == ["connecting", "1"]

            await session.start("worker", session.script("import signal; print(1); signal.pause()"))
            await session.printed("worker")
            assert await session.client.stop(DEADLINE, final=False) == []
            assert running(second.process.pid)
            # Slurm sends it to every process of a job: the ranks save then, and need their store.
            await session.client.signal("store", "second", signal.SIGTERM)
            await session.client.signal("store", "second", signal.SIGKILL)
            while (exited := await session.next_exit()).slot != "store":
                pass
            assert exited.status == -signal.SIGKILL

    play(scenario())


def test_a_port_in_use_is_said(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            with socket.create_server(("127.0.0.1", 0)) as taken:
                port = taken.getsockname()[1]
                with pytest.raises(KeeperError, match=f"port {port} of 127.0.0.1 is in use") as refusal:
                    await session.start_store("first", port=port)
                assert refusal.value.code == "port_in_use"
            with pytest.raises(KeeperError) as refusal:
                await session.start_store("first", host="192.0.2.1")
            assert refusal.value.code == "bad_host"

    play(scenario())
