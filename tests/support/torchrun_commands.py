"""Command lines for torchrun, as in the instructions of well-known programs, and what ``seamark run`` makes of them.

{host} is the number of the host on which the command is started, {port} a free port.
"""

from __future__ import annotations

from typing import NamedTuple


class Command(NamedTuple):
    """A command line and what is expected of it.

    Attributes:
        line: without the leading ``torchrun``.
        workers: the ranks on each node; 0: counted.
        nodes: MIN and MAX.
        job: the job that the commands of several hosts have in common; empty if each command has its own.
        notes: options that are not needed.
        ranks: the ranks on two nodes with eight places each.
        often: it is in the short form of the proof, too.
    """

    line: str
    workers: int
    ranks: int
    nodes: tuple[int, int] = (1, 1)
    job: str = ""
    notes: tuple[str, ...] = ()
    often: bool = False


RENDEZVOUS = ("--rdzv-backend", "--rdzv-endpoint")

COMMANDS = [
    Command("--standalone --nproc_per_node=8 train.py config/gpt2.py", 8, 8),
    Command("--nproc_per_node=4 -m package.train --config c.yaml --gpu='${{local_rank}}'", 4, 4, often=True),
    Command(
        "--rdzv-backend=c10d --rdzv-endpoint=localhost:{port} --nnodes=1 --nproc-per-node=2 main.py",
        *(2, 2),
        notes=RENDEZVOUS,
    ),
    Command(
        "--rdzv_backend c10d --rdzv_endpoint localhost:0 --nproc_per_node=3 train.py --epochs 3",
        *(3, 3),
        notes=RENDEZVOUS,
    ),
    Command(
        "--nproc_per_node=8 --rdzv_backend c10d --rdzv_endpoint=localhost:0 --local-ranks-filter 0 --role rank --tee 3 "
        "-m package.train --job.config_file debug.toml",
        *(8, 8),
        notes=RENDEZVOUS,
        often=True,
    ),
    Command(
        "--nproc_per_node 2 --nnodes 1 --rdzv_endpoint 10.0.0.1:{port} --rdzv_backend c10d --max_restarts 0 "
        "--role rank --local_ranks_filter 1 --tee 3 -m package.train --checkpoint.enable",
        *(2, 2),
        notes=RENDEZVOUS,
    ),
    Command(
        "--nnodes=2 --nproc_per_node=4 --node_rank={host} --master_addr=10.0.0.1 --master_port={port} train.py in.json",
        *(4, 8, (2, 2)),
        job="train-10.0.0.1-{port}",
        often=True,
    ),
    Command(
        "--nnodes 2 --nproc_per_node 1 --rdzv_id 4711 --rdzv_backend c10d --rdzv_endpoint 10.0.0.1:29500 main.py 50 10",
        *(1, 2, (2, 2)),
        job="4711",
        notes=("--rdzv-backend",),
        often=True,
    ),
    Command(
        "--nnodes=1:4 --nproc-per-node=2 --max-restarts=3 --rdzv-id=elastic --rdzv-backend=c10d "
        "--rdzv-endpoint=node1.example.com train.py",
        *(2, 4, (1, 4)),
        job="elastic",
        notes=("--rdzv-backend",),
    ),
    Command(
        "--nproc_per_node=8 --nnode=2 --node_rank={host} --master_addr=hostname1 --master_port={port} main.py "
        "--deepspeed ds_config.json",
        *(8, 16, (2, 2)),
        job="main-hostname1-{port}",
    ),
    Command(
        "--nnodes=2 --nproc_per_node=8 --rdzv_backend=c10d --rdzv_endpoint=hostname:29400 train.py",
        *(8, 16, (2, 2)),
        job="train-hostname-29400",
        notes=("--rdzv-backend",),
    ),
    Command(
        "--rdzv-id slurm-4711 --rdzv-backend c10d --rdzv-endpoint 10.0.0.1:5711 --nnodes 2 --nproc-per-node 4 "
        "--redirects 3 --log-dir logs main.py --experiment-name gpt2",
        *(4, 8, (2, 2)),
        job="slurm-4711",
        notes=("--rdzv-backend",),
    ),
    Command("--no_python --standalone --nproc_per_node=2 ./program.sh data_fp=train val_size=6", 2, 2),
    Command("--no_python --nproc_per_node 4 ./program.sh --prepared-data prepared", 4, 4, often=True),
    Command("--nproc_per_node=auto main.py 50 10", 0, 8),
    Command("--nproc_per_node=8 main.py --model_name_or_path bert-base-cased --do_train --do_eval", 8, 8),
    Command(
        "--nproc_per_node 2 --nnodes 2 --rdzv_id 456 --rdzv_backend static --rdzv_endpoint 10.0.0.1:29500 "
        "--rdzv_conf timeout=900 main.py",
        *(2, 4, (2, 2)),
        job="456",
        notes=("--rdzv-backend", "--rdzv-conf"),
    ),
    Command("--nnodes=1 --nproc_per_node=8 --master_port={port} -m package.train --cfg-scale 1.0", 8, 8),
    Command("--nproc_per_node=4 --master_addr=localhost --master_port={port} train.py", 4, 4, notes=("--master-addr",)),
    Command("--nproc_per_node 1 main.py --ckpt_dir llama-2-7b-chat/ --max_seq_len 512 --max_batch_size 6", 1, 1),
    Command("--nproc_per_node=4 --log-dir logs --tee 3 --local_ranks_filter=0 train.py", 4, 4),
    Command("--nproc_per_node=8 --use_env main.py --model deit_small", 8, 8, notes=("--use-env",)),
    Command(
        "--standalone --nproc-per-node 2 -r 3 -t 0:1,1:2 --monitor-interval 5 --start-method spawn main.py",
        *(2, 2),
        notes=("--monitor-interval", "--start-method"),
    ),
    Command("--nproc-per-node 2 --exit-barrier-timeout 1800 train.py", *(2, 2), notes=("--exit-barrier-timeout",)),
    Command("--nproc-per-node 2 --numa-binding node --virtual-local-rank train.py", 2, 2, often=True),
    Command(
        "--nproc-per-node 2 --signals-to-handle SIGTERM,SIGINT,SIGUSR1 --shutdown-timeout 60 --event-log-handler null "
        "--local-addr 127.0.0.1 --run-path train.py",
        *(2, 2),
        notes=("--signals-to-handle", "--event-log-handler", "--local-addr"),
    ),
]
