"""A long list of outputs is stored in pages, which the lists share."""

import json
import os
import zlib

import pytest

from seamark._auto.sync import lists
from seamark._auto.sync.lists import DATA, ListName, OutputEntry, OutputList, Shelf, digest_of, encoded
from seamark._objects.chunks import DamagedObject
from seamark._objects.store import StoreError

FIRST, SECOND = ListName(1, 1, 0, 1), ListName(2, 1, 0, 2)


def entries(count):
    return {f"./out/{n}.png": OutputEntry("file", 0o644, n, 1, (digest_of(b"%d" % n),)) for n in range(count)}


def stored_fields(shelf, name):
    return json.loads(zlib.decompress(shelf.store.get(str(name))))


@pytest.fixture
def shelf(tmp_path):
    return Shelf(str(tmp_path), 0)


def test_a_list_that_a_lost_machine_has_only_created_is_no_damage(shelf, tmp_path):
    shelf.write(name := ListName(1, 1, 0, 5), OutputList())
    (tmp_path / "outputs/host-0" / str(ListName(2, 1, 0, 9))).touch()
    assert shelf.names() == [name]
    assert shelf.is_intact()
    shelf.store.delete_folder()
    assert not (tmp_path / "outputs/host-0").exists()


@pytest.mark.parametrize("count", [0, 200, 5_000])
def test_a_list_is_read_as_it_was_written(shelf, count):
    odd = {os.fsdecode(b"./odd \xff%d" % n): OutputEntry("link", 0o777, 0, target="x") for n in range(count // 10)}
    written = entries(count) | odd
    shelf.write(FIRST, OutputList(entries=dict(written), missing=["./late"]))
    found = shelf.read(FIRST)
    assert (list(found.entries.items()), found.missing) == (list(written.items()), ["./late"])
    assert shelf.chunks() == set(found.pages) <= found.chunks
    # 0.6.0 and 0.7.0 refuse any format but 1. Otherwise they would take the last page for all entries.
    assert (stored_fields(shelf, FIRST)["format"], bool(found.pages)) == ((2, True) if count > 1_000 else (1, False))


def test_a_long_list_without_pages_is_read_and_a_later_format_is_refused(shelf):
    shelf.store.put(str(FIRST), zlib.compress(encoded(OutputList(entries=entries(5_000)))))
    assert shelf.read(FIRST).entries == entries(5_000)
    shelf.store.put(str(SECOND), zlib.compress(b'{"format":3}'))
    with pytest.raises(StoreError, match="upgrade Seamark"):
        shelf.read(SECOND)


def test_only_the_pages_with_a_change_are_sent_and_unused_ones_are_deleted(shelf, sent):
    shelf.write(FIRST, first := OutputList(entries=entries(20_000)))
    whole = sum(size for _, size in sent)
    second = OutputList(entries=entries(20_001))
    del second.entries["./out/3.png"]
    second.entries["./out/9000.png"] = OutputEntry("file", 0o600, 0)
    sent.clear()
    shelf.write(SECOND, second, [first.chunks])
    assert len([key for key, _ in sent if key.startswith(DATA)]) == 2
    assert sum(size for _, size in sent) < whole / 5
    shelf.keep_only_newest()
    assert shelf.chunks() == set(second.pages)
    assert shelf.read(SECOND).entries == second.entries


@pytest.mark.parametrize("content", [None, b"", b"x", zlib.compress(b"{}")], ids=["lost", "empty", "noise", "other"])
def test_a_damaged_page_damages_its_list_until_it_is_sent_again(shelf, content):
    shelf.write(FIRST, outputs := OutputList(entries=entries(3_000)))
    key = f"{DATA}/{outputs.pages[1]}"
    shelf.store.delete([key])
    if content is not None:
        shelf.store.put(key, content)
    with pytest.raises(DamagedObject):
        shelf.read(FIRST)
    shelf.write(SECOND, outputs)
    assert shelf.is_intact()


def test_a_checkpoint_sends_no_stored_page_and_keeps_no_unused_one(machine, sent, monkeypatch):
    monkeypatch.setattr(lists, "SHORTEST_PAGE", 4)
    first = machine("a")
    first.make("out")
    first.write("out/0")
    paths = [first.drop(f"out/{number}") for number in range(1, 100)]
    first.checkpoint(1)
    sent.clear()
    first.checkpoint(2)
    assert not [key for key, _ in sent if key.startswith(DATA)]
    second = machine("b").resume(2)
    assert second.files() == first.files()
    second.checkpoint(3)
    sent.clear()
    second.checkpoint(4)
    assert not [key for key, _ in sent if key.startswith(DATA)]
    shelf = Shelf(str(first.run), 0)
    assert len(shelf.chunks()) > 5
    for path in paths:
        (second.home / "out" / path.name).unlink()
    for marker in first.run.glob("loop-1/step_*"):
        marker.unlink()
    second.checkpoint(5)
    assert shelf.chunks() == {digest_of(b"data")}
