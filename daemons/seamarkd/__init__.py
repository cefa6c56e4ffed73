"""Seamark's daemons and commands. Only ``seamarkd.lighthouse.serve`` is meant for other programs.

Each line may import the lines below it, and the client library. ``lint-imports`` checks this (``pyproject.toml``).

    cli, web, torchrun_handler        what users run
    standalone, remote, cluster       all daemons in one process; requests to daemons; commands for a HOSTFILE
    agent, lighthouse, coordinator    the three daemons, which know each other only by their messages
    views                             what the terminal and the web page show, as records
    runtime                           what runs a daemon: sockets, keys, logs, leadership
    common, config, metrics           shared terms and pure rules; settings; Prometheus
    errors, exit_codes, software      what all of them name
"""
