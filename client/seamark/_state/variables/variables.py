"""Saves and restores the script's variables for one run, and reports those that can't be saved."""

from __future__ import annotations

import bisect
import contextlib
import functools
import math
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol

import torch

from seamark._base.aborts import RunRefused
from seamark._base.ladder import Obstacle, Rung
from seamark._base.user_code import is_users_class
from seamark._state.known_losses import note_lost, note_obstacle
from seamark._state.random_numbers import is_generator, set_state
from seamark._state.restore_check import VariableComparison
from seamark._state.schema import LARGE_VARIABLES, PackedState, entries, metadata
from seamark._state.state_dicts import parameters_of
from seamark._state.variables import first_use, input_files, kinds, leave_out
from seamark._state.variables.baseline import MISSING, Baseline, Node, Path, shown
from seamark._state.variables.clocks import ClockReadings
from seamark._state.variables.constants import constants_at
from seamark._state.variables.growth import GROWTH, is_never_shortened
from seamark._state.variables.kinds import ITEMS, SEQUENCE, Kind
from seamark._state.variables.losses import Loss, is_scripts_own
from seamark._state.variables.reader import VariableReader
from seamark._state.variables.watches import DataWatch
from seamark._state.variables.writer import SMALL, WHOLE, Budget, Others, VariableWriter
from seamark._torch.data_loader import watcher_of
from seamark._torch.tensors import address_of, has_memory, is_sharded, is_wrapper, plain_parts, unsharded
from seamark._worker.connection.notices import some
from seamark._worker.errors.suspects import SUSPECTS

GATHERED_BYTES = 16 << 20
"""The total bytes of variable tensors that may differ by rank before each rank needs its own checkpoint file."""
CURE = "If the result depends on that, keep it in tensors, arrays or containers of plain data"


class Iterators(Protocol):
    """Saves and restores the script's iterators. ``is_old`` returns whether an object is in the baseline."""

    def ids(self) -> set[int]:
        """Returns the ids of the iterators with a position, other than those of DataLoaders, and possibly more."""

    def position_of(self, iterator: Any, is_old: Callable[[Any], object]) -> tuple[Any, Any] | None:
        """Returns what an iterator was made from, or None, and its position as plain data. None if it has none."""

    def quick_position_of(self, iterator: Any, is_old: Callable[[Any], object]) -> tuple[Any, Any] | None:
        """Like `position_of`, but None unless the position is quick to save and to restore."""

    def is_made_again(self, iterator: Any) -> bool:
        """Whether a new process makes another iterator in place of this one, and so has to assign it."""

    def go_to(self, present: Any, source: Any, position: Any) -> Any:
        """Returns an iterator at this position, or `MISSING`. The first two arguments may be `MISSING` too."""


class Omitted(NamedTuple):
    """The changed values that `Variables.small` has left out.

    Attributes:
        large: the paths of those that are too large.
        iterators: the paths of the iterators without a quick position, by id. One that replaces them is not meant.
    """

    large: tuple[Path, ...]
    iterators: Mapping[int, Path]


class Variables:
    """Saves and restores the script's variables that have changed since a baseline.

    Attributes:
        iterators: None if the script's calls of ``next()`` are not seen.
        optimizers: the optimizers whose state is saved elsewhere in the snapshot, by name.
        missed_optimizers: those that the loop steps, and that are older than the baseline but not in it.
        omitted: what the latest result of `small` lacks.
        restored_names: the variables, attributes and items that the latest `load` has restored.
        keeps_constants: whether the script may have been edited, so that its constants are not restored.
        kept_constants: the name, saved value and present value of each constant that differs for that reason.
    """

    def __init__(self, baseline: Baseline, iterators: Iterators | None = None) -> None:
        self.baseline, self.iterators = baseline, iterators
        self.optimizers: dict[str, torch.optim.Optimizer] = {}
        self.missed_optimizers = weakref.WeakSet[Any]()
        self.clocks = ClockReadings(baseline)
        self.omitted = Omitted((), {})
        self.restored_names: tuple[str, ...] = ()
        self.keeps_constants = False
        self.kept_constants: dict[tuple[str, Any, Any], None] = {}
        self._weights: list[torch.Tensor] = []
        self._by_address: dict[int, torch.Tensor] = {}
        self._lost: list[str] = []
        self._passes: set[int] = set()
        """The ids of the baseline's iterators over DataLoaders."""
        self._files: dict[Node, int | None] = {}
        """The baseline's input files, with their first positions."""
        self._bytes_read: dict[Path, int] = {}
        """How far they had read at first."""
        self._for_census: list[tuple[Path, Any]] = []
        self._initial: dict[tuple[Path, str], dict[Any, Any]] = {}
        """The numeric values at the start of the loop in the original process, keyed by path and part."""

    def leave_to_state(self, weights: Iterable[torch.Tensor], others: Iterable[object]) -> None:
        """Excludes the tensors and containers saved elsewhere in a snapshot, and warns about untrackable objects.

        Call it before the first update.
        """
        self._weights = [weight for weight in weights if kinds.kind_of(weight) is Kind.DATA]
        self._find_addresses()
        addresses = sorted(self._by_address)
        watched = [(key, watch) for key, watch in self.baseline.watches.all.items() if isinstance(watch, DataWatch)]
        aliases = [key for key, watch in watched if self._is_in_weight(watch.get(), addresses)]
        self.baseline.leave_out({*aliases, *map(id, self._weights), *map(id, others)})
        self.baseline.watches.read_digests()
        nodes = self.baseline.nodes.values()
        self._passes = {id(node.get()) for node in nodes if watcher_of(node.get())}
        # What a dataset reads is a part of its loader's position, and its workers share the file's offset.
        inputs = [node for node in nodes if not node.is_data_set and kinds.is_input(node.get())]
        files = [node for node in inputs if input_files.is_input_file(node.get())]
        self._files = {node: input_files.position_in(node.get()) for node in files}
        self._bytes_read = {node.path: input_files.bytes_read(node.get()) for node in files}

    def aliased_weights(self) -> list[torch.Tensor]:
        """Returns the weights that a variable refers to other than through a model or an optimizer."""
        holders = (holder for holder in self.baseline.holders() if holder.node.room is None)
        things = ((holder.node, holder.first_value(key)) for holder in holders for key in holder.first)
        found = (thing for node, thing in things if issubclass(type(thing), torch.Tensor) and not _is_in_model(node))
        return [weight for weight in map(self._weight_at, found) if weight is not None]

    def begin_loop(self) -> None:
        """Refreshes the weight addresses, because the script may have moved its models."""
        self._find_addresses()

    # --- saving --------------------------------------------------------------------------------------------

    def packed(self, kept: Callable[[], Iterable[torch.Tensor]]) -> PackedState:
        """Returns the snapshot entries for the variables. ``kept`` returns the tensors that other objects save."""
        writer = self._write(WHOLE, kept, looks=True)
        self._for_census = writer.for_census
        self._note_obstacles(writer)
        saved, large, room = writer.result(self._parts_of_optimizers()), {}, GATHERED_BYTES
        leave_out.left_out().name_unused(self.baseline, map(id, self._weights))
        for number, tensor in sorted(saved["tensors"].items(), key=lambda entry: entry[1].nbytes):
            if (room := room - tensor.nbytes) < 0:
                large[number] = saved["tensors"].pop(number)
        if initial := list(self._initial_numbers(saved["changes"])):
            saved["initial"] = initial
        for path, (size, thing) in writer.sizes.items():
            # Scopes and ``shown`` can give two variables one name, and only a large one matters.
            if size >= SMALL.bytes:
                GROWTH.measure(shown(path), size, functools.partial(self._is_unbounded, path, thing))
        if growing := [name for name in sorted(GROWTH.named) if not leave_out.left_out().covers(name)]:
            saved["growing"] = growing
        if clocks := self.clocks.packed():
            saved["clocks"] = clocks
        return entries(variables=saved) | ({LARGE_VARIABLES: large} if large else {})

    def take_for_census(self) -> list[tuple[Path, Any]]:
        """Returns ``VariableWriter.for_census`` of the latest `packed` once, to keep no object alive."""
        found = self._for_census
        self._for_census = []
        return found

    def small(self, *, looks: bool = True) -> dict[str, Any]:
        """Captures only the small changed values, for the code around a loop that runs again on resume.

        Tensors are not copied.
        """
        writer = self._write(SMALL, tuple, looks=looks)
        nodes = self.baseline.nodes
        followed = self.iterators.ids() if self.iterators else set()
        moved = [nodes[number] for number in nodes.keys() & (followed | self._passes)]
        unplaced = [node for node in moved if not (_is_placed_by_file(node) or self._is_quick(node.get()))]
        found = [*writer.for_census, *((node.path, node.get()) for node in unplaced)]
        iterators = {id(thing): path for path, thing in found if kinds.kind_of(thing) is Kind.ITERATOR}
        self.omitted = Omitted(tuple(writer.unsaved_data), iterators)
        return writer.result()

    def named(self, omitted: Omitted) -> dict[int, str]:
        """Returns a noun phrase for each ``omitted`` value, by the id of the object that now stands for it."""
        scopes = self.baseline.variables(also_unused=True)
        found = {}
        for path in omitted.large:
            if len(path) == 3:
                found[id(scopes.get(path[0], {}).get(path[-1]))] = path
            elif node := self.baseline.resolve(path[:-2]):
                found[id(kinds.contents(node.get(), path[-2]).get(path[-1]))] = path
            if node := self.baseline.resolve(path):
                found[id(node.get())] = path
        names = {number: f"the value of {shown(path)}" for number, path in found.items()}
        for number, path in omitted.iterators.items():
            names[number] = f"the position of the iterator {shown(path)}"
        return names

    @contextlib.contextmanager
    def with_object(self, name: str, thing: object) -> Iterator[None]:
        """Within this block, also tracks an object that no variable refers to, such as a function argument."""
        self.baseline.objects[name] = thing
        try:
            yield
        finally:
            del self.baseline.objects[name]

    def _write(self, room: Budget, kept: Callable[[], Iterable[torch.Tensor]], *, looks: bool) -> VariableWriter:
        baseline = self.baseline
        position_of = functools.partial(self._position_of, is_quick=room is not WHOLE)
        followed = self.iterators.ids() if self.iterators and room is WHOLE else set()
        known = baseline.nodes.keys() & (followed | self._passes)
        positions = {number: found for number in known if (found := position_of(baseline.nodes[number].get()))}
        for number in positions:
            if self.iterators and self.iterators.is_made_again(baseline.nodes[number].get()):
                baseline.forget(number)

        addresses = _once(lambda: {(address_of(each), each.numel()) for each in kept()})

        def is_kept(tensor: torch.Tensor) -> bool:
            own = plain_parts(tensor)[0] if is_wrapper(tensor) else tensor
            return bool(own.numel()) and (address_of(own), own.numel()) in addresses()

        taken = _once(lambda: {address for address, _ in addresses()} | self._by_address.keys())
        shared = _once(lambda: {id(part) for _, part in self._parts_of_optimizers()})
        others = Others(is_kept, self._parameter_like, position_of, taken, shared)
        writer = VariableWriter(baseline, others, room)
        # This comes first, because a variable may refer to the items of a long container.
        changed = baseline.watches.changed(room.bytes) if looks else baseline.watches.known_changes()
        for scope, variables in baseline.variables().items():
            writer.add_variables(scope, variables)
        for holder in baseline.busy_holders(looks=looks):
            writer.add_holder(holder)
        for number, watch in changed.items():
            writer.add_watched(number, watch)
        for distant in baseline.watches.distant:
            for number in distant.changed:
                writer.add_distant(baseline.nodes[number])
        for number in positions.keys() & baseline.nodes.keys():
            node = baseline.nodes[number]
            if kinds.kind_of(node.get()) is Kind.ITERATOR and not _is_placed_by_file(node):
                writer.add_iterator(node.path, positions[number][1])
        for node in self._files:
            if input_files.is_input_file(node.get()):
                writer.add_file(node.path, node.get())
        return writer

    def _position_of(self, iterator: Any, *, is_quick: bool = False) -> tuple[Any, Any] | None:
        if self.iterators is None:
            return None
        position_of = self.iterators.quick_position_of if is_quick else self.iterators.position_of
        return position_of(iterator, self.baseline.node_of)

    def _is_quick(self, iterator: Any) -> bool:
        return self._position_of(iterator, is_quick=True) is not None

    def _is_unbounded(self, path: Path, thing: Any) -> bool:
        """Whether no code shortens the container at ``path``. A function that the loop calls gets new variables."""
        if (owner := self.baseline.resolve(path[:-2])) is None or path[-2] != kinds.ATTRIBUTES:
            return False
        files = first_use.files_of(type(owner.get())) if owner.parent else [self.baseline.scopes.source_of(path[0])[0]]
        return is_never_shortened(thing, str(path[-1]), files)

    def _initial_numbers(self, changes: Iterable[tuple[Any, ...]]) -> Iterator[tuple[Any, ...]]:
        """Yields changes that reset modified numeric variables and attributes to their values at loop start."""
        for path, part, keys, _, removed in changes:
            if removed is not None and (node := self.baseline.resolve(path)) and (holder := node.holders.get(part)):
                first = holder.first | self._initial.get((path, part), {})
                if numbers := {key: first[key] for key in keys if type(first.get(key)) in (int, float)}:
                    yield path, part, list(numbers), list(numbers.values()), []

    def _parts_of_optimizers(self) -> Iterator[tuple[Path, Any]]:
        """Yields the objects in each optimizer's state with their paths.

        A ``state_dict()`` that the script keeps aliases these objects, and so changes with each later step.
        """
        for name, optimizer in self.optimizers.items():
            for index, entry in enumerate(map(optimizer.state.get, parameters_of(optimizer))):
                if isinstance(entry, dict):
                    yield (name, index), entry
                    yield from (((name, index, key), value) for key, value in entry.items())

    def _find_addresses(self) -> None:
        self._by_address = {address_of(weight): weight for weight in self._weights if has_memory(weight)}

    def _weight_at(self, tensor: Any) -> torch.Tensor | None:
        if not isinstance(tensor, torch.Tensor) or not has_memory(tensor) or not tensor.numel():
            return None
        own = unsharded(tensor)
        weight = self._by_address.get(address_of(own))
        if weight is None or (is_sharded(weight), is_wrapper(weight)) != (is_sharded(tensor), is_wrapper(tensor)):
            return None
        # The script may have moved the model since, and then the address is that of something else.
        found = unsharded(weight)
        return (
            weight
            if (address_of(found), found.shape, found.stride()) == (address_of(own), own.shape, own.stride())
            else None
        )

    def _is_in_weight(self, tensor: Any, addresses: list[int]) -> bool:
        """Whether ``tensor`` aliases a weight or a slice of a weight, as in a sharded optimizer."""
        if self._weight_at(tensor) is not None:
            return True
        is_plain = type(tensor) is torch.Tensor and has_memory(tensor) and tensor.is_contiguous()
        if not is_plain or not (after := bisect.bisect(addresses, tensor.data_ptr())):
            return False
        weight = plain_parts(self._by_address[addresses[after - 1]])[0]
        is_inside = tensor.data_ptr() + tensor.nbytes <= weight.data_ptr() + weight.nbytes
        return bool(is_inside and weight.is_contiguous() and weight.device == tensor.device)

    def _parameter_like(self, tensor: torch.Tensor) -> torch.Tensor | None:
        if (weight := self._weight_at(tensor)) is not None or not is_sharded(tensor):
            return weight
        alike = (each for each in self._weights if is_sharded(each) and each.shape == tensor.shape)
        return next((each for each in alike if each.placements == tensor.placements), None)

    # --- loading -------------------------------------------------------------------------------------------

    def load(self, state: Mapping[str, Any], load_objects: Callable[[], None], *, is_other_rank: bool) -> None:
        """Restores the variables from a snapshot, and calls ``load_objects`` to restore the rest of it.

        Raises:
            RestartAbort: weights would be lost.
        """
        if (saved := self._to_restore(state)) is None:
            load_objects()
            return
        SUSPECTS.add_lost(saved.get("left_out", ()), leave_out.REASON)
        # The run may fail again before its next snapshot, because a misspelled name has left nothing out.
        leave_out.left_out().used.update(saved.get("left_out", ()))
        leave_out.left_out().name_unused(self.baseline, map(id, self._weights))
        GROWTH.named.update(saved.get("growing", ()))
        self._undo_changes(but=saved)
        # The objects need the layers and groups that the loop has added. Their load replaces attributes, and so does
        # an iterator on its way.
        first = VariableReader(self.baseline, saved, {})
        first.apply(keeps_locals=is_other_rank)
        iterators, lost = self._move_iterators(first)
        load_objects()
        parts = dict(self._parts_of_optimizers())
        shared = {number: parts[place] for number, place in saved.get("shared", {}).items() if place in parts}
        second = VariableReader(self.baseline, saved, iterators | shared)
        second.apply(keeps_locals=is_other_rank)
        second.seek_files()
        self._note_known_losses(second)
        names = list(dict.fromkeys(map(shown, [*second.lost, *lost])))
        as_made = list(map(shown, second.left_as_made))
        SUSPECTS.add_lost(as_made, first_use.REASON)
        self._lost = [*names, *as_made]
        self.restored_names = tuple(n for n in dict.fromkeys(map(shown, _paths_in(saved))) if n not in self._lost)
        if second.has_lost_weights and names:
            raise RunRefused(
                f"the run can't resume, because the weights in {some(names, ', ')} can't be restored: the script has "
                "to create the same objects before its loop as when the state was saved. The saved state is kept"
            )
        SUSPECTS.add_lost(names, f"what the loop had put there is not restored. {CURE}")

    def _move_iterators(self, reader: VariableReader, *, rewinds: bool = True) -> tuple[dict[int, Any], list[Path]]:
        """Brings the iterators that ``reader`` has met to their positions.

        Returns the new ones by the numbers of their nodes, and a path for each that is lost.
        """
        iterators, lost = {}, []
        for number, present, source, position in reader.new_iterators():
            made = MISSING
            # The iterator runs the code of its source, which may need an attribute that could not be restored.
            with contextlib.suppress(Exception) if reader.is_incomplete(("new", number)) else contextlib.nullcontext():
                made = self._go_to(present, source, position)
            if made is MISSING:
                lost.append(("", kinds.ATTRIBUTES, "an iterator that the loop has made"))
            else:
                iterators[number] = made
                reader.take(number, made)
        # The setup's iterator may serve for one that has replaced it, and then has that one's position.
        serving = set(map(id, iterators.values()))
        for iterator, position in reader.old_iterators:
            if id(iterator) not in serving:
                if rewinds:
                    self._rewind_inputs(file for _, file, _ in reader.files)
                self._go_to(iterator, MISSING, position)
        return iterators, lost

    def _go_to(self, present: Any, source: Any, position: Any) -> Any:
        return self.iterators.go_to(present, source, position) if self.iterators else MISSING

    def _rewind_inputs(self, files: Iterable[Any]) -> None:
        """Returns the baseline's RNGs and these files to the state with which the setup's iterators have begun."""
        for file in files:
            if (node := self.baseline.node_of(file)) and (position := self._files.get(node)) is not None:
                input_files.seek(file, position)
        for watch in self.baseline.watches.all.values():
            if is_generator(type(watch.get())):
                set_state(watch.get(), watch.first_sign)

    def not_restored(self, state: Mapping[str, Any]) -> list[str]:
        """Returns the variables that differ from the snapshot right after `load`, except those that it reported."""
        if (saved := self._to_restore(state)) is None:
            return []
        paths = VariableComparison(saved, self._write(WHOLE, tuple, looks=False).result()).differences()
        # The items of a set have no order by which they could be compared.
        ordered = (path for path in paths if not ((node := self.baseline.resolve(path)) and type(node.get()) is set))
        return [name for name in dict.fromkeys(map(shown, ordered)) if name not in self._lost]

    def preview(self, state: Mapping[str, Any]) -> None:
        """Restores the variables from a snapshot, without iterator positions and without warnings."""
        if saved := self._to_restore(state):
            VariableReader(self.baseline, saved, {}).apply()

    def go_back_to_start(self, state: Mapping[str, Any]) -> None:
        """Resets counters to their first-iteration values.

        The script may have loaded later values from its own checkpoint.
        """
        initial = (_of_snapshot(state) or {}).get("initial", [])
        self._initial = {(path, part): dict(zip(keys, values, strict=True)) for path, part, keys, values, _ in initial}
        VariableReader(self.baseline, {"changes": initial, "data": []}, {}).apply()

    def go_back(self, small: Mapping[str, Any], state: Mapping[str, Any]) -> None:
        """Restores the result of `small`. Values that were too large for it come from the later snapshot ``state``."""
        small = self._without_constants(leave_out.left_out().removed_from(small))
        if later := self._to_restore(state):
            left = {path for path, node in small["data"] if node[0] == "left"}
            for path, part, keys, values, removed in small["changes"]:
                pairs = zip(keys, values, strict=True) if removed is not None else ()
                left |= {(*path, part, key) for key, value in pairs if type(value) is tuple and value[0] == "left"}
            VariableReader(self.baseline, later, {}).apply(only=left)
        reader = VariableReader(self.baseline, small, {})
        reader.apply()
        iterators, _ = self._move_iterators(reader, rewinds=False)
        if iterators or reader.old_iterators:
            reader = VariableReader(self.baseline, small, iterators)
            reader.apply()
        reader.seek_files()

    def keep_new_numbers(self, saved: Mapping[str, Any], but: Iterable[object]) -> list[tuple[str, Any, Any]]:
        """Resets the numbers that this setup has made differently from the one that has ``saved`` these variables.

        Call it after `load`. The objects in ``but`` are left alone. Returns the name and both initial values of each.
        """
        clocks, others, found = {path for path, *_ in saved.get("clocks", ())}, set(map(id, but)), []
        self._initial = {}
        for path, part, keys, values, _ in saved.get("initial", ()):
            node = self.baseline.resolve(path)
            if not node or part not in node.holders or id(thing := node.get()) in others:
                continue
            if node.parent and not (type(thing) in (dict, *kinds.NAMESPACES) or is_users_class(type(thing))):
                continue
            for key, before in zip(keys, values, strict=True):
                if _is_other_number(before, now := node.holders[part].first.get(key)) and (*path, key) not in clocks:
                    VariableReader(self.baseline, {"changes": [(path, part, [key], [now], [])], "data": []}, {}).apply()
                    found.append((shown((*path, part, key)), before, now))
        return found

    def _to_restore(self, state: Mapping[str, Any]) -> Mapping[str, Any] | None:
        return (saved := _of_snapshot(state)) and self._without_constants(saved)

    def _without_constants(self, saved: Mapping[str, Any]) -> Mapping[str, Any]:
        if not self.keeps_constants:
            return saved
        scopes, variables, changes = self.baseline.scopes, self.baseline.variables(also_unused=True), []
        for path, part, keys, values, removed in saved["changes"]:
            if len(path) == 1 and (present := variables.get(path[0])):
                constants = constants_at(scopes.source_of(path[0])[0], scopes.line_of(path[0]), present)
                pairs = dict(zip(keys, values, strict=True))
                for name in sorted(constants & pairs.keys()):
                    if type(before := pairs.pop(name)) in kinds.SCALARS and repr(before) != repr(present[name]):
                        self.kept_constants[name, repr(before), repr(present[name])] = None
                keys, values = list(pairs), list(pairs.values())
            changes.append((path, part, keys, values, removed))
        return {**saved, "changes": changes}

    def _undo_changes(self, but: Mapping[str, Any]) -> None:
        """Resets changed scalars to their baseline values, unless the saved changes ``but`` cover them.

        Code that ran again with later weights may have set values that the original process never did.
        """
        saved = {(path, part): keys if removed is not None else None for path, part, keys, _, removed in but["changes"]}

        def undone(holder: Any, now: Mapping[Any, Any]) -> dict[Any, Any]:
            kept = saved.get((holder.node.path, holder.part), ())
            keys = (key for key in holder.changed_keys(now) if kept is not None and key not in kept)
            firsts = {key: holder.first_value(key) for key in keys}
            return {key: first for key, first in firsts.items() if type(first) in kinds.SCALARS - {type(None)}}

        for scope, variables in self.baseline.variables().items():
            if scope in self.baseline.roots:
                self.baseline.scopes.assign(scope, undone(self.baseline.roots[scope], variables))
        for holder in self.baseline.busy_holders(looks=True):
            if holder.part != SEQUENCE and (holder.part != ITEMS or type(holder.node.get()) is dict):
                thing = holder.node.get()
                kinds.update(thing, holder.part, undone(holder, kinds.contents(thing, holder.part)))

    # --- what is not kept ----------------------------------------------------------------------------------

    def _note_known_losses(self, reader: VariableReader) -> None:
        for name in reader.missing_files:
            note_lost(f"the position in {name}, which is missing or shorter now")
        for path, file, saved in reader.unplaced_files:
            # A loop over the file has read it again.
            if input_files.is_input_file(file) and saved != input_files.bytes_read(file) == self._bytes_read.get(path):
                note_lost(f"the position in {shown(path)}")
            SUSPECTS.add_possible([shown(path)], "snapshots don't contain the position in this file")
        for path, loss in reader.lost.items():
            if loss is Loss.DATA and is_scripts_own(self.baseline, path):
                note_lost(shown(path))

    def _note_obstacles(self, writer: VariableWriter) -> None:
        """Reports the script's data that a snapshot lacks."""
        for path, what in writer.obstacles.items():
            # Only a restore can be certain: a later snapshot may be complete, or the code may make the data again.
            note_obstacle(Obstacle(f"{what} in {shown(path)}", Rung.REPLAY, is_certain=False))
        # One that lies among the items of a long container is saved with these.
        for optimizer in self.missed_optimizers:
            if not writer.has_written(optimizer):
                cause = f"the state of an optimizer ({type(optimizer).__name__}) to which no variable leads"
                note_obstacle(Obstacle(cause, Rung.REPLAY, is_certain=True))


def _is_in_model(node: Node | None) -> bool:
    """Whether a model, an optimizer or the like is on the path to an object."""
    while node and not node.is_model_part:
        node = node.parent
    return node is not None


def _is_other_number(before: float, now: object) -> bool:
    """Whether a setup has made another number. A result may have other last digits, and a Unix time is no setting."""
    if not isinstance(now, int | float) or repr(before) == repr(now):
        return False
    return not isinstance(now, float) or not (math.isclose(before, now, rel_tol=1e-4) or 1e9 < now <= time.time())


def _is_placed_by_file(iterator: Node) -> bool:
    """Whether an iterator is a CSV reader whose file has a position, which is exact however the rows are taken."""
    file = input_files.file_of_reader(iterator.get()) if iterator.holders and not iterator.is_data_set else None
    return file is not None and input_files.position_in(file) is not None


def _of_snapshot(state: Mapping[str, Any]) -> dict[str, Any] | None:
    """Extracts the saved variables from a snapshot. Returns None if it has none, as with ``call.live``."""
    saved = metadata(state).get("variables")
    whole = saved and {**saved, "tensors": saved["tensors"] | state.get(LARGE_VARIABLES, {})}
    return whole and leave_out.left_out().removed_from(whole)


def _paths_in(saved: Mapping[str, Any]) -> Iterator[Path]:
    """Yields the path of each variable, attribute and item whose value ``saved`` has."""
    for path, part, keys, values, removed in saved["changes"]:
        if removed is None:
            yield path
        else:
            pairs = zip(keys, values, strict=True)
            # A variable that refers to an object of the setup, such as ``self``, has no contents of its own.
            empty = ("left", "old") if len(path) == 1 else ("left",)
            yield from ((*path, part, key) for key, value in pairs if type(value) is not tuple or value[0] not in empty)
    yield from (path for path, node in saved["data"] if node[0] != "left")


def _once[T](compute: Callable[[], T]) -> Callable[[], T]:
    """Like ``functools.cache``, which takes too long to apply for a function that is made for each write."""
    results: list[T] = []

    def result() -> T:
        if not results:
            results.append(compute())
        return results[0]

    return result
