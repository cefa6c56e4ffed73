"""The snapshot and checkpoint engine behind ``track``, ``call.live`` and the framework integrations.

Adapters report to a ``lifecycle``, whose transitions are a pure table in ``phases``. It holds a ``pending_state`` until
the script reaches its position, and runs the ``duties`` before a step, one of which is the ``drill``.

``prefetching`` starts before the script, and fetches the state that a host will probably need.

``resumable_run`` chooses where to resume from. Its subclass in ``training_run`` writes checkpoints, and stops on
SIGTERM. ``save_schedule`` decides when a checkpoint is due. ``snapshots`` takes snapshots and runs the ranks' votes,
and ``bad_steps`` keeps NaN out of snapshots. ``anchors`` keeps one from the start of an epoch.

``resume_check`` judges a resume, and ``fall_back`` finds another way to continue if it is wrong.

``intervals`` computes the snapshot interval, ``pacing`` converts it to steps, and ``step_clock`` supplies timings to
both. ``stalls`` detects ranks whose loops differ in length. ``trainings`` identifies which run of a job a call refers
to. ``script_saves`` removes checkpoints when the script needs their room. ``final_state`` writes what stays of a
finished run. ``pruning`` deletes its other checkpoints, and ``whole_shares`` finds complete ones, both without torch.
"""
