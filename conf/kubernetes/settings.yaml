apiVersion: v1
kind: ConfigMap
metadata:
  name: seamark
data:
  # Every setting is in conf/seamark.toml, with its default. Restart the pods after a change.
  seamark.toml: |
    [lighthouse]
    address = "tcp://seamark-head-0.seamark:29710"
    events = "tcp://seamark-head-0.seamark:29711"

    [coordinator]
    address = "tcp://seamark-head-0.seamark:29712"

    [paths]
    run = "/run/seamark/daemons"
    state = "/var/lib/seamark/state"

    [security]
    keys = "/run/seamark/keys"

  # The command of the pods. Its argument: the roles, as for `seamark up --roles`.
  run-daemons.sh: |
    pid_file=/run/seamark/daemons/supervisord.pid
    exit_code=1
    # Not `seamark down`: Kubernetes also changes seamark.toml in running pods, and a mistake in it would stop the command.
    trap 'exit_code=143; kill "$(cat "$pid_file")"' TERM
    # For up to 30 s, the name server may give a new head the address of the old one. Its short name is in /etc/hosts.
    sed "s|//$HOSTNAME\.seamark:|//$HOSTNAME:|" /etc/seamark/seamark.toml >/run/seamark/seamark.toml || exit
    seamark up --config /run/seamark/seamark.toml --roles "$1" || exit
    # Until supervisord ends, its logs are the output of the pod.
    tail --quiet --follow=name --pid="$(cat "$pid_file")" /var/lib/seamark/state/log/*.log &
    # A signal also ends `wait`.
    while kill -0 "$!" 2>/dev/null; do wait "$!"; done
    exit "$exit_code"
