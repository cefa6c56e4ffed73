"""The table of everything that Seamark patches or hooks in a training process.

``scripts/generate_docs.py`` writes docs/internals/patches.md from it. Tests compare it with the source and a running
job, so a patch without a row fails them.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple


class When(StrEnum):
    """The processes in which a patch applies. A library is patched only after the script has imported it."""

    WORKER = "Every worker"
    STANDBY = "Preloading, spare and replacement processes"
    RESTART = "Restarted workers"
    AUTO = "`--auto-resume`"
    RESUME = "`--auto-resume`, when resuming"
    CHILD = "`--auto-resume`, in child processes"
    LARGE_ARRAY = "`--auto-resume`, with an `np.memmap` that snapshots lack"
    KEPT_RUN = "`--auto-resume`, after a custom loop of a run that stays"
    COMPILE_CACHE = "`--keep-compile-cache`"
    SNAPSHOTS = "`--auto-resume` and `track`"
    LOADER = "`--auto-resume` and `track`, in loader workers"
    TRACK = "`track`"
    CALLBACK = "`fit` and `train`"
    WRAPPER = "`Wrapper`"
    VERIFY = "`seamark verify`"


class Patch(NamedTuple):
    """One row of the table.

    Attributes:
        targets: dotted names, separated by spaces. ``os.{stat,lstat}`` stands for two names, ``*`` is a wildcard, and
            a final ``?`` marks a name that only some versions of the library have.
        module: the file that installs the patch, relative to ``client/seamark`` or, after ``keeper/``, to the keeper.
        when: the processes in which it applies.
        purpose: what Seamark needs it for.
    """

    targets: str
    module: str
    when: When
    purpose: str


_C10D = "torch.distributed.distributed_c10d"
_DATA = "torch.utils.data"
_LIGHTNING = "lightning.pytorch"

# fmt: off
PERMANENT = (
    Patch("importlib.machinery.SourceFileLoader.path_stats", "_base/source_files.py", When.WORKER,
          "Detect ranks that run different versions of a file."),
    Patch("io.open_code importlib.machinery.SourceFileLoader.path_stats sys.meta_path", "_base/kept_sources.py",
          When.RESTART, "After an edit, run the code with which the job began."),
    Patch("io.open torch.save torch.autograd.backward", "_worker/restart_guard.py", When.RESTART,
          "Without `--auto-resume`, end a training that would begin again in its own outputs."),
    Patch("os.{execv,execve}", "_base/own_descriptor.py", When.WORKER,
          "Keep access to the snapshot memory across `exec`."),
    Patch("pdb.Pdb.onecmd", "_base/debuggers.py", When.WORKER,
          "Notice when you quit the debugger, so that the job is not restarted."),
    Patch(f"{_C10D}.{{rendezvous,_shutdown_backend?}} torch.distributed.rendezvous._create_c10d_store",
          "_torch/init_again.py", When.WORKER,
          "Allow a second `init_process_group`, avoid a shutdown deadlock in torch 2.6, and reach the store sooner."),
    Patch("importlib.machinery.SourceFileLoader.get_code runpy._get_code_from_file",
          "_auto/loops/importing.py", When.AUTO, "Rewrite loops."),
    Patch("numba.core.bytecode.get_code_object dill.Pickler.save dill.detect.globalvars",
          "_auto/loops/original_code.py", When.AUTO,
          "Show these libraries the original bytecode, for numba's compiler and the cache keys of `datasets.map`."),
    Patch("signal.{signal,getsignal}", "_worker/stops/script_handlers.py", When.AUTO,
          "Observe the script's handlers, so that a stop flag set by one is not restored."),
    Patch("multiprocessing.process.BaseProcess.{_bootstrap,run}", "_auto/install/script.py", When.AUTO,
          "Detect whether a child has finished training, or has met an outage."),
    Patch("deepspeed.DeepSpeedEngine.{__init__,_backward_epilogue,backward,_take_model_step}",
          "_auto/deepspeed/custom_loop.py", When.AUTO,
          "Find the engines of a custom loop, their accumulated gradients, and the steps that they skip."),
    Patch("multiprocessing.spawn.prepare", "_auto/install/launched_programs.py", When.CHILD,
          "Seed a spawned process and connect it to the run."),
    Patch("io.open os.{open,mkdir,link,symlink,remove,unlink,rmdir,rename,replace} shutil.rmtree",
          "_auto/hooks/file_hooks.py", When.AUTO,
          "Record the run's files, and keep repeated setup code from deleting or overwriting its outputs."),
    Patch("os.system subprocess.{run,call}", "_auto/hooks/programs.py", When.AUTO,
          "Record the lines that a program appends to a log."),
    Patch("os._exit", "_auto/run/ending.py", When.KEPT_RUN,
          "Wait for the final checkpoint."),
    Patch("multiprocessing.spawn.get_preparation_data io.open", "_auto/hooks/workers.py", When.AUTO,
          "Record the lines that a spawned worker appends to a log."),
    Patch("os.{stat,lstat,access,listdir,scandir}", "_auto/hooks/file_hooks.py", When.AUTO,
          "Hide the run's outputs from the setup code when resuming."),
    Patch("torch.{save,load} safetensors.torch.{save_file,load_file} safetensors.numpy.save_file",
          "_auto/hooks/file_hooks.py", When.AUTO,
          "Protect checkpoints, request a snapshot after a save, and give repeated code the version it first loaded."),
    Patch("pyarrow.parquet.core.read_table numpy.lib._datasource.open", "_auto/hooks/native_hooks.py", When.AUTO,
          "Notice the data files that the script reads."),
    Patch("sqlite3.connect h5py.File.__init__ h5py.File.close pyarrow.parquet.core.ParquetWriter.__init__",
          "_auto/hooks/native_hooks.py", When.AUTO,
          "Find the databases, HDF5 files and Parquet files that the script changes or rewrites."),
    Patch("numpy.memmap.{__getitem__,__setitem__,__array_wrap__}", "_auto/files/writers/arrays.py", When.LARGE_ARRAY,
          "Find out whether steps add to an array that is too large for snapshots."),
    Patch("torch._dynamo.callback.CompilationCallbackHandler.{run_start_callbacks,run_end_callbacks} "
          "triton.runtime.cache.FileCacheManager.__init__", "_torch/compilers.py", When.COMPILE_CACHE,
          "Restore a compiler's cache before its first use, and note when the job compiles."),
    Patch("torch.save", "_tracking/tracked.py", When.TRACK, "Request a snapshot after the script's own checkpoint."),
    Patch(f"torch.optim.Optimizer.__init__ torch.amp.GradScaler.step {_DATA}.DataLoader.__init__",
          "_auto/loops/loop_hooks.py", When.AUTO,
          "Find the optimizers and loaders, and count a step that is skipped after an overflow."),
    Patch("torch.autograd._engine_run_backward", "_torch/hooks.py", When.SNAPSHOTS,
          "Record the loss of some steps for the check of a resume, and find loops that have no optimizer."),
    Patch(f"{_C10D}._update_default_pg", "_torch/group.py", When.AUTO,
          "Notice `init_process_group`, so that the ranks join the same run."),
    Patch(f"{_DATA}.DataLoader.{{__iter__,_get_iterator}} {_DATA}.dataloader._MultiProcessingDataLoaderIter._get_data "
          f"{_DATA}.dataloader._BaseDataLoaderIter.{{__next__,_next_index,_persistent_workers}}",
          "_torch/data_loader.py", When.SNAPSHOTS, "Record and restore the data position and the workers' base seed."),
    Patch(f"{_DATA}._utils.fetch.{{_MapDatasetFetcher.fetch,_IterableDatasetFetcher.fetch}} "
          f"{_DATA}._utils.worker._IterableDatasetStopIteration", "_torch/data_loader.py", When.LOADER,
          "Report each worker's state and the end of its stream."),
    Patch("multiprocessing.popen_fork.Popen.__init__ os.kill", "_torch/loader_sigterm.py", When.SNAPSHOTS,
          "Keep loader workers alive after SIGTERM, unless their rank sends it, which then becomes `SIGRTMIN+9`."),
    Patch(f"{_DATA}._utils.signal_handling._set_worker_signal_handlers signal.signal", "_torch/loader_sigterm.py",
          When.LOADER, "Wait for the rank's end after SIGTERM, unless the script has a handler."),
    Patch("torch.nn.parallel.DistributedDataParallel._distributed_broadcast_coalesced",
          "_worker/activity/compute_time.py", When.SNAPSHOTS,
          "Separate compute time from waiting, to find slow ranks."),
    Patch("wandb.init", "_auto/hooks/trackers/wandb_runs.py", When.AUTO, "Continue the original run in W&B."),
    Patch("wandb.sdk.interface.interface_shared.InterfaceShared.{_publish_partial_history,_publish_summary,"
          "_publish_metric} wandb.sdk.wandb_run.Run.{_log,_finish} wandb.sdk.wandb_setup._WandbSetup._teardown",
          "_auto/hooks/trackers/wandb_rows.py", When.AUTO, "Give W&B the rows and the summary of an undisturbed run."),
    Patch("mlflow.MlflowClient.{create_run,log_param,log_batch,log_metric}", "_auto/hooks/trackers/mlflow_runs.py",
          When.AUTO, "Continue the original run in MLflow, without the points that it has."),
    Patch("mlflow.utils.async_logging.async_logging_queue.AsyncLoggingQueue.log_batch_async",
          "_auto/hooks/trackers/mlflow_runs.py", When.AUTO,
          "Let a snapshot wait for the points that MLflow logs asynchronously."),
    Patch("swanlab.init comet_ml.start comet_ml.Experiment.__init__ clearml.Task._create_dev_task aim.Run.__init__",
          "_auto/hooks/trackers/runs.py", When.AUTO, "Continue the original run in these trackers."),
    Patch("swanlab.Run.log aim.Run.track", "_auto/hooks/trackers/points.py", When.AUTO,
          "Give a point without a step the step that it has in an undisturbed run."),
    Patch("tensorboard.summary.writer.event_file_writer.EventFileWriter.{__init__,add_event,close}",
          "_auto/hooks/loggers.py", When.AUTO, "Truncate event files on resume, so each point appears once."),
    Patch("tensorboard.backend.event_processing.event_accumulator.EventAccumulator.__init__",
          "_auto/hooks/trackers/event_files.py", When.AUTO,
          "Give a script that reads one event file the whole curves."),
    Patch("optuna.trial.Trial.__init__", "_auto/hooks/loggers.py", When.AUTO,
          "Add the trial's parameters to the run's fingerprint."),
    Patch("concurrent.futures.{thread.ThreadPoolExecutor.submit,process.ProcessPoolExecutor.submit} "
          "multiprocessing.pool.Pool.apply_async threading.Thread.start multiprocessing.process.BaseProcess.start "
          "subprocess.Popen.__init__ queue.Queue.put", "_state/census/handovers.py", When.SNAPSHOTS,
          "Let a snapshot wait for the work that the loop has given to threads and processes."),
    Patch("queue.Queue.get multiprocessing.queues.{Queue.get,SimpleQueue.get} concurrent.futures.Future.result "
          "multiprocessing.connection._ConnectionBase.recv", "_state/census/handovers.py", When.SNAPSHOTS,
          "Find the threads and processes that feed the loop."),
    Patch("transformers.Trainer.train", "_auto/trainers/transformers.py", When.AUTO, "Attach to the trainer."),
    Patch(f"{_LIGHTNING}.Trainer._run pytorch_lightning.Trainer._run", "_auto/trainers/lightning/loop.py", When.AUTO,
          "Attach to the trainer."),
    Patch("torchtitan.trainer.Trainer.train", "_auto/trainers/torchtitan/loop.py", When.AUTO, "Attach to the trainer."),
    Patch("torch.distributed.TCPStore.__init__", "inprocess/script_stores.py", When.WRAPPER,
          "Connect the script's own store to the job's store."),
    Patch("torch.autograd.backward torch.save torch.optim.Optimizer.load_state_dict", "_verifying/probe.py",
          When.VERIFY,
          "Inject failures, and protect the script's files."),
    Patch("torch.nn.Module.{__init__,__setstate__} torch.optim.lr_scheduler.{StepLR.__init__,MultiStepLR.__init__,"
          "SequentialLR.__init__,ReduceLROnPlateau.__init__}", "_verifying/objects.py", When.VERIFY,
          "Find the modules and schedulers to compare."),
    Patch("deepspeed.DeepSpeedEngine._take_model_step", "_auto/deepspeed/engine.py", When.VERIFY,
          "Count each update of the engine as one step."),
    Patch("numpy.random.default_rng", "_auto/install/seeding.py", When.AUTO,
          "Notice a generator without a seed, which explains why a repeated step differs."),
)
"""The functions and methods that stay replaced until the process ends."""

TEMPORARY = (
    Patch("torch.distributed.ProcessGroup.{*all*,*reduce*,broadcast,*gather*,*scatter*,barrier} "
          "torch.distributed.Work.wait torch.cuda.Stream.wait_event",
          "_worker/activity/compute_time.py", When.SNAPSHOTS,
          "Separate compute time from waiting, in about two steps a second."),
    Patch("importlib._bootstrap._load_unlocked", "keeper/imports/import_log.py", When.WORKER,
          "Record the script's imports for spare processes."),
    Patch("builtins.__import__ torch._C._cuda_init?", "keeper/standby/import_ahead.py", When.STANDBY,
          "Check the imports that were done in advance, and keep them from initializing CUDA."),
    Patch("os.environ.__class__", "keeper/imports/preload.py", When.STANDBY,
          "Record which modules read which environment variables on import."),
    Patch("wandb.sdk.wandb_run.Run.step", "_auto/hooks/trackers/wandb_rows.py", When.RESUME,
          "Give the step of an undisturbed run, while a continued run is open."),
    Patch("builtins.compile", "_auto/loops/importing.py", When.AUTO,
          "Get the syntax tree that another import hook has made of a module, to rewrite its loops too."),
    Patch("typeguard._decorators.compile?", "_auto/loops/importing.py", When.AUTO,
          "Rewrite the loops of a function that `@typechecked` compiles again from its source."),
    Patch("runpy._run_module_as_main sys.path_hooks", "_auto/install/launched_programs.py", When.CHILD,
          "Rewrite a child's main script. Both are restored before it runs."),
    Patch("transformers.Trainer.{_run_epoch,_save_checkpoint} transformers.trainer.speed_metrics",
          "_auto/trainers/transformers.py", When.AUTO,
          "Take and restore snapshots, check the state before a checkpoint, and correct the speed metrics."),
    Patch("transformers.Trainer.get_batch_samples", "_auto/trainers/inline_loop.py", When.RESUME,
          "Pass the finished steps of an epoch in transformers 4."),
    Patch("transformers.trainer_callback.CallbackHandler.on_epoch_begin", "_auto/trainers/transformers.py", When.AUTO,
          "Keep the weights that callbacks use there, and leave out the finished epochs in a resume."),
    Patch("transformers.Trainer.{get_resumed_dataloader?,_load_rng_state} transformers.trainer.skip_first_batches "
          "transformers.TrainingArguments.{eval_on_start,ignore_data_skip}", "_auto/trainers/transformers.py",
          When.RESUME, "Keep the trainer from repeating or undoing what Seamark restores."),
    Patch(f"{_LIGHTNING}.Trainer.save_checkpoint {_LIGHTNING}.loops._TrainingEpochLoop.advance "
          f"{_LIGHTNING}.loops._FitLoop.{{on_run_start,on_advance_start,on_run_end}} "
          f"{_LIGHTNING}.strategies.Strategy.{{setup_environment,validation_step,save_checkpoint}}",
          "_auto/trainers/lightning/snapshots.py", When.AUTO,
          "Take and restore snapshots, and follow validation and checkpoints."),
    Patch(f"{_LIGHTNING}.callbacks.Checkpoint.on_exception", "_auto/trainers/lightning/snapshots.py", When.AUTO,
          "Avoid saving a state that Seamark has rejected."),
    Patch("torch.optim.Optimizer.add_param_group", "_auto/trainers/lightning/snapshots.py", When.RESUME,
          "Avoid adding parameter groups twice."),
    Patch(f"{_LIGHTNING}.trainer.connectors.{{signal_connector._SignalConnector.register_signal_handlers,"
          "checkpoint_connector._CheckpointConnector._restore_modules_and_callbacks}",
          "_auto/trainers/lightning/loop.py", When.AUTO,
          "Remove Lightning's SIGTERM handler, and choose the checkpoint to load."),
    Patch(f"{_LIGHTNING}.loops._TrainingEpochLoop.{{advance,max_steps}} "
          f"{_LIGHTNING}.loops.progress._ProcessedTracker.{{processed,completed}} "
          f"{_LIGHTNING}.loggers.csv_logs.ExperimentWriter._check_log_dir_exists", "_auto/trainers/lightning/loop.py",
          When.RESUME, "Reenter the saved epoch, and keep the rows of the CSV log."),
    Patch(f"{_LIGHTNING}.utilities.CombinedLoader.__iter__ "
          f"{_LIGHTNING}.loops.{{_FitLoop.setup_data,_EvaluationLoop.setup_data}}", "_auto/trainers/lightning/data.py",
          When.AUTO, "Restore the sample order and skip completed batches."),
    Patch(f"{_LIGHTNING}.loggers.csv_logs.ExperimentWriter.save {_LIGHTNING}.callbacks.ModelCheckpoint.file_exists "
          f"{_LIGHTNING}.cli.SaveConfigCallback.overwrite", "_auto/trainers/lightning/files.py", When.AUTO,
          "Write the same files as an undisturbed run."),
    Patch(f"{_LIGHTNING}.loops.{{_FitLoop.run,_TrainingEpochLoop.advance,_TrainingEpochLoop.on_advance_end}} "
          f"{_LIGHTNING}.strategies.Strategy.save_checkpoint", "_auto/trainers/lightning/checkpoints.py", When.CALLBACK,
          "Write Lightning's own checkpoints, and continue from them."),
    Patch(f"{_LIGHTNING}.strategies.Strategy.load_checkpoint", "_auto/trainers/lightning/loop.py", When.CALLBACK,
          "Read what Seamark has added to its own checkpoint."),
    Patch("transformers.TrainingArguments.output_dir transformers.trainer_callback.CallbackHandler.on_save",
          "_auto/trainers/own_checkpoints/of_transformers.py", When.CALLBACK,
          "Give each run its own directory, and report the checkpoints of a trainer without snapshots."),
    Patch("torchtitan.trainer.Trainer.{train_step,should_continue_training}", "_auto/trainers/torchtitan/loop.py",
          When.AUTO, "Take and restore snapshots. The checkpointer's `save` and `load`, the engine's `load_checkpoint` "
          "and `optim_step`, and the validator's `validate` are wrapped too."),
    Patch("torchtitan.components.checkpointer.dcp.CheckpointManager._find_load_step",
          "_auto/trainers/torchtitan/parts.py", When.RESUME, "Begin a replay without the checkpoints of its steps."),
    Patch("datasets.IterableDataset.load_state_dict", "_auto/trainers/torchtitan/streams.py", When.RESUME,
          "With torchtitan, keep a restored stream's position through a second failure."),
    Patch("torch.utils.data.DataLoader.worker_init_fn "
          "torchtitan.hf_datasets.text_datasets.HuggingFaceTextDataset.state_dict?",
          "_auto/trainers/torchtitan/streams.py", When.AUTO,
          "With torchtitan, let a loader's workers keep that position too, and report copies of their states."),
    Patch(f"{_C10D}._new_process_group_helper torch.distributed.rendezvous._rendezvous_handlers",
          "_torch/rendezvous.py", When.WRAPPER, "Give each restart its own store."),
    Patch(f"{_C10D}._new_process_group_helper torch.distributed.ProcessGroup.split_group?", "_torch/gloo_sockets.py",
          When.WRAPPER, "Record the process groups, so that they can be aborted."),
    Patch("torch._C._distributed_c10d.{Backend.eager_connect_single_device,ProcessGroupNCCL2.__init__?,"
          "ProcessGroupNCCLLazy.__init__?}", "_torch/communicators.py", When.WRAPPER,
          "Make the creation of NCCL communicators interruptible."),
)
"""The attributes that are replaced for a part of the run. A trainer's are mostly replaced on its objects."""

REGISTERED = (
    Patch("sys.meta_path", "_base/after_import.py", When.WORKER, "Patch each library right after it is imported."),
    Patch("sys.meta_path sys.path", "_base/code_copy.py", When.WORKER,
          "Import Seamark from a per-job copy, so that an upgrade does not affect running jobs."),
    Patch("sys.modules sys.meta_path", "keeper/imports/first_import.py", When.WORKER,
          "Hide the preloaded torch until the script imports it, and then apply the script's environment variables."),
    Patch("sys.monitoring.register_callback", "keeper/imports/used_names.py", When.WORKER,
          "Collect the names that the script uses between its imports, as tool 5, until it makes an optimizer."),
    Patch("gc.freeze", "keeper/imports/preload.py", When.WORKER, "Keep preloaded memory shared with the fork server."),
    Patch("sys.{argv,orig_argv,excepthook}", "keeper/children/worker.py", When.WORKER,
          "Run the script as if Python had started it directly, and hide the launcher's frames in tracebacks."),
    Patch("sys.stderr", "keeper/children/stderr_copy.py", When.WORKER,
          "Wrap the buffer's `write`, to distinguish stderr from stdout in the log."),
    Patch("multiprocessing.process.BaseProcess.authkey", "keeper/children/child_process.py", When.WORKER,
          "Give each forked worker its own key, and its own seeds for numpy and torch."),
    Patch("random.seed", "_auto/install/seeding.py", When.AUTO,
          "Give each rank the same seed after a restart, also in numpy and torch. The script's own seed overrides it."),
    Patch("os.environ", "_auto/install/script.py", When.AUTO,
          "Add a `sitecustomize` module to `PYTHONPATH`, which hooks child interpreters. An existing one runs first."),
    Patch("os.environ", "_auto/install/launched_programs.py", When.CHILD,
          "Unset `OMP_NUM_THREADS` if Seamark chose the value, so that the launcher can choose its own."),
    Patch("sys.excepthook", "_auto/install/script.py", When.AUTO, "Hide Seamark's frames in tracebacks."),
    Patch("sys.excepthook", "_worker/errors/peer_errors.py", When.SNAPSHOTS,
          "Hold back a communication error that another rank's failure has caused."),
    Patch("logging.Logger.propagate", "_auto/install/process.py", When.AUTO,
          "Keep the messages of the `seamark` logger out of the script's logs."),
    Patch("atexit.register", "_auto/install/process.py", When.AUTO,
          "Report if no loop was found. Other handlers wait for background work and remove a finished run's state."),
    Patch("os.register_at_fork", "_worker/activity/progress.py", When.SNAPSHOTS,
          "Keep forked children, such as loader workers, from acting as the rank."),
    Patch("gc.freeze", "_torch/gpu.py", When.LOADER,
          "Keep a forked child from freeing its parent's CUDA events, which would abort it."),
    Patch("signal.SIGTERM", "_worker/stops/preemption.py", When.SNAPSHOTS, "Save before exiting on preemption."),
    Patch("faulthandler.{enable,register}", "_worker/hangs/stacks.py", When.SNAPSHOTS,
          "Dump Python stacks after a crash, and on `SIGRTMIN+8` after a hang."),
    Patch("signal.SIGRTMIN", "_worker/stops/interrupt.py", When.WRAPPER,
          "Interrupt the wrapped function with `SIGRTMIN+7`."),
    Patch("os.{supports_dir_fd,supports_fd,supports_follow_symlinks}", "_auto/hooks/file_hooks.py", When.AUTO,
          "Add the patched functions, so that feature checks give the same answers."),
    Patch("io.FileIO.write", "_auto/files/log_writes.py", When.AUTO,
          "Track the data appended to each open log, so that repeated steps and headers appear once."),
    Patch("io.FileIO.{fileno,close}", "_auto/files/children.py", When.AUTO,
          "Notice that a log is a subprocess's output, so that its lines appear once too."),
    Patch("sys.addaudithook", "_verifying/guard.py", When.VERIFY, "Keep the runs from changing the script's files."),
    Patch("torch.optim.optimizer.register_optimizer_step_pre_hook", "_worker/activity/updates.py", When.SNAPSHOTS,
          "Find the training loop, report progress, compare repeated steps, and wait for a snapshot's copy."),
    Patch("torch._dynamo.output_graph.OutputGraph.call_user_compiler", "_torch/whole_graphs.py", When.SNAPSHOTS,
          "Run that hook around a graph that has `optimizer.step()` and must not break, and no other."),
    Patch("torch.serialization.register_package", "_worker/activity/progress_signs.py", When.SNAPSHOTS,
          "Report calls of `torch.save` as progress."),
    Patch("torch.optim.Optimizer.{register_step_pre_hook,step}", "_torch/hooks.py", When.SNAPSHOTS,
          "Skip a bad step, and give a rebuilt optimizer its wrappers."),
    Patch("torch.optim.Optimizer.register_step_post_hook", "_state/training_state.py", When.SNAPSHOTS,
          "Count each optimizer's completed updates, for `call.live` only."),
    Patch("torch.Tensor.register_post_accumulate_grad_hook", "_engine/bad_steps/guard.py", When.SNAPSHOTS,
          "Find which rank produced a NaN, before DDP reduces the gradients."),
    Patch("torch.Tensor.register_post_accumulate_grad_hook", "_state/megatron.py", When.SNAPSHOTS,
          "With Megatron-Core, detect accumulated gradients that have not been applied yet."),
    Patch("torch.optim.Optimizer.register_step_post_hook", "_auto/deepspeed/engine.py", When.AUTO,
          "Track the powers of the betas that `DeepSpeedCPUAdam` accumulates in C++."),
    Patch("torch.nn.modules.module.register_module_module_registration_hook "
          "torch.nn.parallel.DistributedDataParallel._has_rebuilt_buckets", "_torch/ddp.py", When.SNAPSHOTS,
          "Find DDP wrappers and build their final buckets early, so that a restart reduces in the same order."),
    Patch("torch.nn.modules.module.register_module_forward_pre_hook", "_torch/work_counts.py", When.SNAPSHOTS,
          "Tell an evaluation from a hang, only after a while without progress. `Wrapper` does this too."),
    Patch("tqdm.tqdm.iterable", "_auto/loops/level.py", When.RESUME,
          "Keep the original start of a `range` in a progress bar if the restarted script finds its own checkpoint."),
)
"""The hooks that are registered through a library's own interface, and the settings that are changed."""
# fmt: on
