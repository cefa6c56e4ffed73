"""Seamark's daemons and commands. Only ``seamarkd.lighthouse.serve`` is meant for other programs.

Each layer may import the layers below it, and the client library. ``lint-imports`` checks this (``pyproject.toml``).

    cli, web, torchrun_handler        user-facing entry points
    standalone, remote, cluster       all daemons in one process; requests to daemons; commands for a HOSTFILE
    agent, lighthouse, coordinator    the three daemons, which interact only through messages
    views                             view models shared by the CLI and the web UI
    runtime                           daemon infrastructure: sockets, keys, logs, leader election
    common, config, metrics           shared terms and pure rules; settings; Prometheus
    errors, exit_codes, software      exceptions and constants used by all layers
"""
