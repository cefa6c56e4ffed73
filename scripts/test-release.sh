#!/usr/bin/env bash
# The check before a release, beside .ci/run: all tests of tier 3, at their short sizes. Run it as root.
#
#   scripts/test-release.sh             starts, or continues with the tests that have failed or not run
#   scripts/test-release.sh --restart   forgets what has passed, as after a change that is more than a fix
#
# Once all tests have passed, the next run starts over. A missing program fails its tests. The long tests are optional:
# scripts/test.sh --long.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/budget.sh

record=.cache/release
case $* in
    "") ;;
    --restart) rm -rf "$record" ;;
    -h | --help) sed -n '2,8s/^# \?//p' scripts/test-release.sh && exit ;;
    *) echo "test-release.sh: unknown argument $*; see --help" >&2 && exit 64 ;;
esac
if ((EUID)); then
    echo "test-release.sh: run it as root, or the tests with several hosts and users would be skipped" >&2
    exit 77
fi

if [[ -s $record/commit ]]; then
    echo "== continuing the check that began at $(git log -1 --format='%h (%cs)' "$(<"$record/commit")")"
else
    mkdir -p "$record"
    git rev-parse HEAD >"$record/commit"
fi
# Otherwise the commit of a fix would choose other rows of the long tables.
export SEAMARK_PART=${SEAMARK_PART:-$((16#$(cut -c37-40 "$record/commit")))}
export CI=true

scripts/install.sh dev
SECONDS=0
trap 'report_time "this run of tier 3" 90' EXIT
failed=0
scripts/provision.sh all -- scripts/test.sh --tier 3 --resume="$record/finished" || failed=$?
# pytest was interrupted, or could not load the tests.
((failed != 2)) || exit "$failed"
# scripts/torch-versions.py covers torch's other NCCL backend.
TORCH_DIST_USE_NCCL2=0 scripts/test-gpu.sh --tier 3 -m release --resume="$record/finished" || failed=$?
if ((failed)); then
    echo "== tier 3 has failed. After a fix, scripts/test-release.sh runs only the tests that have not passed" >&2
    exit "$failed"
fi
rm -r "$record"
echo "== all of tier 3 has passed"
