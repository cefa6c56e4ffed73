"""terminated_workers.py START_METHOD [watched]: prints how the processes end that a script terminates by itself."""

import ctypes
import multiprocessing
import os
import signal
import sys

from torch.utils.data import DataLoader, Dataset


class Stuck(Dataset):
    """Blocks in C with the GIL after its first sample, so that no handler in Python can run."""

    def __len__(self):
        return 2

    def __getitem__(self, index):
        while index:
            ctypes.PyDLL(None).sleep(600)
        return index


def install_handler(_):
    signal.signal(signal.SIGTERM, lambda *_: os._exit(7))


def wait(ready):
    ready.set()
    signal.pause()


def terminate(process):
    # torch raises in its handler of SIGCHLD.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    process.terminate()
    process.join()
    print("exit code", process.exitcode, flush=True)


def main():
    if sys.argv[2:]:
        from seamark._torch.loader_sigterm import keep_workers_at_sigterm

        keep_workers_at_sigterm()
    context = multiprocessing.get_context(sys.argv[1])
    loaders = [
        DataLoader(Stuck(), num_workers=1, multiprocessing_context=context, prefetch_factor=1),
        DataLoader(range(9), num_workers=1, multiprocessing_context=context, worker_init_fn=install_handler),
    ]
    iterators = []
    for loader in loaders:
        iterators.append(iter(loader))
        next(iterators[-1])
        terminate(*multiprocessing.active_children())
    ready = context.Event()
    other = context.Process(target=wait, args=[ready])
    other.start()
    ready.wait()
    terminate(other)


if __name__ == "__main__":
    main()
