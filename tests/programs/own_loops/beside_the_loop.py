"""Loops with iterators, threads, processes and streams that no snapshot holds, and with harmless ones.

The argument names the variant. The script knows nothing of Seamark, except that it lists the obstacles in a file.
"""

import bz2
import itertools
import json
import multiprocessing
import os
import queue
import subprocess
import sys
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from parts import Noisy, build, finish, update
from torch.utils.data import DataLoader

from seamark._state.known_losses import known_obstacles

ROWS = torch.randn(40, 4, 4, generator=torch.Generator().manual_seed(1))
OBSTACLES = os.open("../obstacles", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
seen = 0


def train(batch):
    global seen
    seen = zlib.crc32(batch.numpy().tobytes(), seen)
    update(optimizer, model(batch).square().mean())
    os.write(OBSTACLES, f"{json.dumps(known_obstacles())}\n".encode())


def rows(first=0):
    yield from ROWS[first:]


def fill(put, first=0, count=40):
    for row in ROWS[first : first + count]:
        put(row.numpy())


def start(target, *arguments):
    threading.Thread(target=target, args=arguments, daemon=True).start()


def produce(batches, first=0, count=40):
    fill(batches.put, first, count)


# --- obstacles ---------------------------------------------------------------------------------------------


def bound_next():
    take = rows().__next__
    for _ in range(3):
        for _ in range(4):
            train(take())


def bound_next_of_each_epoch():
    for epoch in range(3):
        take = rows(epoch).__next__
        for _ in range(4):
            train(take())


def cycle_through_map():
    sources = [itertools.cycle(list(ROWS[:5]))]
    for _ in range(12):
        train(*map(next, sources))


class Slices:
    def __init__(self):
        self.numbers = itertools.count()

    def __iter__(self):
        for _ in range(3):
            yield ROWS[next(self.numbers)]


def slices_of_one_count():
    loader = Slices()
    for _ in range(4):
        for batch in loader:
            train(batch)


def thread_feeds():
    batches = queue.Queue(2)
    start(produce, batches)
    for _ in range(12):
        train(torch.tensor(batches.get()))


def thread_of_each_epoch_feeds():
    for epoch in range(3):
        batches = queue.Queue(2)
        start(produce, batches, 4 * epoch, 4)
        for _ in range(4):
            train(torch.tensor(batches.get()))


def child_feeds():
    ours, theirs = multiprocessing.Pipe()
    multiprocessing.Process(target=fill, args=(theirs.send,), daemon=True).start()
    for _ in range(12):
        train(torch.tensor(ours.recv()))


def simple_queue_feeds():
    batches = queue.SimpleQueue()
    start(produce, batches)
    for _ in range(12):
        train(torch.tensor(batches.get()))


def polled_queue_feeds():
    batches = queue.Queue(2)
    start(produce, batches)
    for _ in range(12):
        while batches.empty():
            time.sleep(0.001)
        train(torch.tensor(batches.get_nowait()))


class Stock:
    def __init__(self):
        self.batches = []

    def keep_filled(self):
        for row in ROWS:
            while len(self.batches) > 2:
                time.sleep(0.001)
            self.batches.append(row)

    def take(self):
        while not self.batches:
            time.sleep(0.001)
        return self.batches.pop(0)


def thread_fills_a_list():
    stock = Stock()
    start(stock.keep_filled)
    for _ in range(12):
        train(stock.take())


def some_of(batches, count=4):
    for _ in range(count):
        yield torch.tensor(batches.get())


def headers_share_a_queue():
    batches = queue.Queue(2)
    start(produce, batches)
    for _ in range(3):
        for batch in some_of(batches):
            train(batch)


def program_feeds():
    child = subprocess.Popen(["seq", "0", "39"], stdout=subprocess.PIPE)
    for _ in range(12):
        train(ROWS[int(child.stdout.readline())])


def pool_loads_ahead():
    pool = ThreadPoolExecutor(1)
    coming = pool.submit(ROWS.__getitem__, 0)
    for epoch in range(3):
        for step in range(4):
            batch = coming.result()
            coming = pool.submit(ROWS.__getitem__, 4 * epoch + step + 1)
            train(batch)


def stream_of_run():
    with bz2.open("seen.bz2", "wt") as log:
        for _ in range(3):
            for batch in ROWS[:4]:
                train(batch)
                print(seen, file=log)


def stream_of_each_epoch():
    for epoch in range(3):
        with bz2.open(f"seen-{epoch}.bz2", "wt") as log:
            for batch in ROWS[:4]:
                train(batch)
                print(seen, file=log)


def all_at_once():
    take, batches = rows().__next__, queue.Queue(2)
    start(produce, batches)
    loader = DataLoader(Noisy(16), 4, shuffle=True, num_workers=1, persistent_workers=True)
    with bz2.open("seen.bz2", "wt") as log, ThreadPoolExecutor(1) as pool:
        for epoch in range(3):
            for batch in loader:
                train(batch + take() + torch.tensor(batches.get()))
                print(seen, file=log)
            pool.submit(save_slowly, epoch, seen)


# --- no obstacles ------------------------------------------------------------------------------------------


class Feeder:
    def __init__(self):
        self.batches = rows()
        self.first = self.batches.__next__()

    def take(self):
        return self.batches.__next__()


def dunder_next():
    feeder = Feeder()
    for _ in range(12):
        train(feeder.take())


def idle_iterators():
    samples, names = rows(), iter("abc")
    next(samples)
    for batch in ROWS[:12]:
        train(batch)
    train(next(samples) * len(next(names)))


def generator_in_a_variable():
    for epoch in range(3):
        batches = itertools.islice(rows(epoch), 4)
        for batch in batches:
            train(batch)
        assert not list(batches)


def prefetched(first):
    batches = queue.Queue(2)
    start(produce, batches, first, 4)
    for _ in range(4):
        yield torch.tensor(batches.get())


def prefetching_thread():
    for epoch in range(3):
        for batch in prefetched(4 * epoch):
            train(batch)


class Ahead:
    """Leaves its iterator, its future and its queue in attributes after each pass."""

    def __init__(self):
        self.pool, self.batches = ThreadPoolExecutor(1), queue.Queue()

    def __iter__(self):
        self.pairs = zip(range(4), rows(), strict=False)
        start(produce, self.batches, 0, 4)
        for number, row in self.pairs:
            self.coming = self.pool.submit(ROWS.__getitem__, number)
            yield row + self.coming.result() + torch.tensor(self.batches.get())


def accumulated_from_a_prefetcher():
    loader = Ahead()
    for _ in range(6):
        for number, batch in enumerate(loader):
            if number % 2:
                train(batch)


def workers_and_bar():
    from tqdm import tqdm

    loader = DataLoader(Noisy(16), 4, shuffle=True, num_workers=1, persistent_workers=True)
    with open("log.txt", "w") as log, open("/dev/null", "w") as nowhere:
        for _ in range(3):
            for batch in tqdm(loader, file=nowhere):
                train(batch)
                print(seen, file=log)


def watch(readings):
    while True:
        readings.put(time.monotonic())
        time.sleep(0.01)


def monitor():
    readings, idle = queue.Queue(), ThreadPoolExecutor(1)
    idle.submit(int).result()
    for step, batch in enumerate(ROWS[:12]):
        if step == 1:
            start(watch, readings)
        train(batch)
        while not readings.empty():
            readings.get()


def watch_norms(norms, history):
    while True:
        norms.append(time.monotonic())
        history.append(torch.ones(2))
        time.sleep(0.01)


def log_all(entries):
    while True:
        entries.get()
        time.sleep(0.05)


def monitor_and_logger():
    norms, history, entries = [], [], queue.SimpleQueue()
    start(watch_norms, norms, history)
    start(log_all, entries)
    server = subprocess.Popen(["seq", "0", "39"], stdout=subprocess.PIPE)
    server.stdout.readline()
    for batch in ROWS[:12]:
        train(batch)
        entries.put((batch, norms[-1:]))
    assert history
    server.communicate()


def one_header_reads_a_queue():
    batches = queue.Queue(2)
    start(produce, batches)
    for batch in some_of(batches, 12):
        train(batch)


def serve(requests, answers):
    while True:
        answers.put(2 * requests.get())


def requests_and_answers():
    requests, answers = queue.Queue(), queue.Queue()
    start(serve, requests, answers)
    for batch in ROWS[:12]:
        requests.put(batch)
        train(answers.get())


def save_slowly(number, value):
    time.sleep(0.1)
    Path(f"saved-{number}").write_text(str(value))


def pool_saves():
    with ThreadPoolExecutor(1) as pool:
        for epoch in range(3):
            for batch in ROWS[:4]:
                train(batch)
            pool.submit(save_slowly, epoch, seen)


def thread_saves():
    for epoch in range(3):
        for batch in ROWS[:4]:
            train(batch)
        threading.Thread(target=save_slowly, args=(epoch, seen)).start()


def child_saves():
    for epoch in range(3):
        for batch in ROWS[:4]:
            train(batch)
        child = subprocess.Popen(["sh", "-c", f"sleep 0.1; echo {seen} > saved-{epoch}"])
    child.wait()


def save_all(jobs):
    while True:
        save_slowly(*jobs.get())
        jobs.task_done()


def queue_of_saves():
    jobs = queue.Queue()
    start(save_all, jobs)
    for epoch in range(3):
        for batch in ROWS[:4]:
            train(batch)
        jobs.put((epoch, seen))
    jobs.join()


def append_slowly(found, value):
    time.sleep(0.01)
    found.append(value)


def task_of_each_step():
    found = []
    with ThreadPoolExecutor(1) as pool:
        for batch in ROWS[:12]:
            train(batch)
            pool.submit(append_slowly, found, seen)
    Path("found").write_text(str(found))


model, optimizer = build()
globals()[sys.argv[1]]()
finish(model, seen)
