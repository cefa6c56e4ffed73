"""The outputs that travel with a copy to another host, and the host that replaces a lost one."""

import os
import shutil

import pytest
from msgspec.structs import replace

from seamark._auto.sync import courier, packing
from seamark._auto.sync.lists import CHUNK_BYTES, DATA, Shelf, encoded
from seamark._auto.sync.parcels import Parcel, name_for, with_whole_record
from seamark._objects.store import StoreError


def test_a_new_host_gets_the_files_of_a_copy_before_there_is_any_checkpoint(machine):
    lost = machine("lost")
    lost.append("loss.csv", b"1\n2\n")
    lost.make("samples", stage=1)
    lost.write("samples/2.bin")
    parcel = lost.copy(2)
    assert not (lost.run / "outputs").exists()
    assert machine("without").arrive() == 0
    new = machine("new")
    assert new.arrive(parcels=[parcel]) == 2
    assert new.files() == lost.files()


def test_a_log_is_cut_to_the_step_of_the_copy(machine):
    lost = machine("lost")
    lost.append("loss.csv", b"1\n2\n3\n")
    new = machine("new")
    new.resume(2, {str(new.home / "loss.csv"): 4}, parcels=[lost.copy(2)])
    assert new.files() == {"loss.csv": b"1\n2\n"}


def test_a_parcel_has_only_what_is_not_stored(machine):
    lost = machine("lost")
    lost.write("model.bin", os.urandom(CHUNK_BYTES + 1))
    lost.append("loss.csv", os.urandom(CHUNK_BYTES) + b"1\n")
    lost.write("removed.bin")
    lost.checkpoint(1)
    lost.append("loss.csv", b"2\n")
    (lost.home / "removed.bin").unlink()
    parcel = lost.copy(2)
    assert list(parcel.chunks.values()) == [b"1\n2\n"]
    assert machine("new").resume(2, parcels=[parcel]).files() == lost.files()


def test_packing_changes_nothing_for_the_next_checkpoint(machine):
    first = machine("first")
    first.append("loss.csv", b"1\n")
    first.drop("native.bin")
    first.ledger.write_log.add("wrote", str(first.home / "native.bin"))
    first.copy(1)
    first.copy(2)
    first.checkpoint(2)
    assert machine("new").resume(2).files() == first.files()


def test_a_copy_waits_for_no_upload(machine):
    host = machine("host")
    host.append("loss.csv", b"1\n")
    with host.ledger.locked():
        assert list(host.copy(1).chunks.values()) == [b"1\n"]


def test_secrets_and_files_of_others_are_in_no_parcel(machine):
    lost = machine("lost", secrets=["made-up-token"], excluded=["*.tmp"])
    lost.append("loss.csv", b"1\n")
    lost.write("settings.txt", b"token = made-up-token\n", kind="text")
    lost.write(".env", b"A=1\n", kind="text")
    lost.write("cache.tmp")
    lost.drop("notes.txt", b"private")
    assert list(lost.copy(1).chunks.values()) == [b"1\n"]


def test_large_outputs_travel_with_copies_once_they_are_stored(machine, monkeypatch):
    monkeypatch.setattr(packing, "LARGEST_PARCEL", 1000)
    host = machine("host")
    host.write("model.bin", os.urandom(1001))
    with pytest.raises(StoreError, match="are not stored yet"):
        host.copy(1)
    host.checkpoint(1)
    assert not host.copy(2).chunks


def test_the_checkpoint_is_taken_if_a_stored_file_of_the_parcel_is_gone(machine, told):
    lost = machine("lost")
    lost.append("loss.csv", b"1\n")
    lost.checkpoint(1)
    shelf = Shelf(str(lost.run), 0)
    first = shelf.chunks()
    lost.write("model.bin")
    lost.checkpoint(2)
    lost.append("loss.csv", b"2\n3\n")
    parcel = lost.copy(3)
    shelf.store.delete([f"{DATA}/{chunk}" for chunk in shelf.chunks() - first])
    new = machine("new")
    assert new.arrive(parcels=[parcel]) == 1
    assert new.files() == {"loss.csv": b"1\n"}
    assert "model.bin" in told[0]


def test_the_list_that_a_stopped_host_has_stored_serves_a_copy_without_files(machine):
    lost = machine("lost")
    lost.write("model.bin")
    lost.sender.send(lost.order, 7, hurries=True)
    new = machine("new")
    assert new.arrive(parcels=[Parcel(0, name_for(lost.order, 7))]) == 7
    assert new.files() == lost.files()


def test_the_next_host_stores_a_parcel_for_the_next_job(machine):
    lost = machine("lost")
    lost.write("model.bin")
    lost.checkpoint(1)
    lost.append("loss.csv", b"1\n2\n")
    neighbour = machine("neighbour", host=1, hosts=2)
    neighbour.ledger.parcels.offer(0, lost.copy(2).encode())
    courier.send_parcels(neighbour.memory, encoded(neighbour.order), 3)
    assert [name.step for name in Shelf(str(lost.run), 0).names()] == [1]
    courier.send_parcels(neighbour.memory, encoded(neighbour.order), 2)
    neighbour.save_state(2)
    assert machine("new").resume(2).files() == lost.files()


def test_a_stored_parcel_does_not_replace_the_list_of_a_host_that_was_only_slow(machine):
    slow = machine("slow")
    slow.append("loss.csv", b"1\n")
    parcel = slow.copy(1)
    slow.append("loss.csv", b"2\n")
    slow.checkpoint(1)
    parcel.store(str(slow.run), (0, 1))
    assert machine("new").resume(1).files() == slow.files()


def test_a_later_state_without_the_files_of_the_host_does_not_hide_its_parcel(machine):
    lost = machine("lost")
    lost.append("loss.csv", b"1\n")
    parcel = lost.copy(1)
    lost.save_state(3)
    assert machine("new").arrive(parcels=[parcel]) == 1


def test_a_newer_checkpoint_is_taken_in_place_of_a_parcel(machine):
    lost = machine("lost")
    lost.append("loss.csv", b"1\n")
    parcel = lost.copy(1)
    lost.append("loss.csv", b"2\n")
    lost.checkpoint(2)
    new = machine("new")
    assert new.arrive(parcels=[parcel]) == 2
    assert new.files() == lost.files()


def test_without_the_state_of_the_copy_the_files_go_back_to_the_checkpoint(machine):
    lost = machine("lost")
    lost.write("best.bin", b"first")
    lost.checkpoint(1)
    lost.write("best.bin", b"second")
    assert machine("new").resume(1, parcels=[lost.copy(2)]).files() == {"best.bin": b"first"}


@pytest.mark.parametrize("by_copy", [False, True])
def test_what_has_come_in_a_parcel_travels_on(machine, tmp_path, by_copy):
    outside = tmp_path / "results"
    outside.mkdir()
    lost = machine("lost")
    lost.append("loss.csv", b"1\n")
    lost.write(outside / "table.bin")
    parcel = lost.copy(1)
    shutil.rmtree(outside)
    second = machine("second").resume(1, parcels=[parcel])
    # The script has not named that folder yet.
    assert not outside.exists()
    if not by_copy:
        second.checkpoint(1, hurries=True)
        assert not second.ledger.parcels.arrived()
    third = machine("third").resume(1, named=[str(outside)], parcels=[second.copy(2)] if by_copy else [])
    assert third.files() == {"loss.csv": b"1\n"}
    assert (outside / "table.bin").read_bytes() == b"data"


def test_a_host_that_lacks_files_packs_no_parcel(machine):
    machine("lost").append("loss.csv", b"1\n")
    new = machine("new")
    assert new.arrive() == 0
    with pytest.raises(StoreError, match="does not have those"):
        new.copy(5)


def test_a_parcel_is_not_used_if_the_record_lacks_one_of_its_files(machine):
    lost = machine("lost")
    lost.append("loss.csv", b"1\n")
    stored = lost.record.read()
    early = lost.copy(1)
    lost.record.rank = 1
    lost.write("model.bin")
    assert with_whole_record([early, lost.copy(2)], stored) == [early]


@pytest.mark.parametrize(("step", "hosts", "stays"), [(5, 1, True), (9, 1, True), (4, 1, False), (5, 2, False)])
def test_a_parcel_is_withdrawn_when_the_run_goes_on_before_it_or_on_other_hosts(machine, step, hosts, stays):
    host = machine("host")
    kept = host.ledger.parcels
    kept.offer(3, replace(host.copy(5), host=3).encode())
    kept.go_on_from((0, step), hosts)
    assert bool(kept.offer_of(3)) == stays
