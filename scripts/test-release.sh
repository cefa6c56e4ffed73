#!/usr/bin/env bash
# The check before a release, beside .ci/run: all tests of tier 3, at their short sizes. Run it as root.
#
#   scripts/test-release.sh             starts, or continues with the files that have not passed yet
#   scripts/test-release.sh --restart   forgets what has passed
#
# A change to client/, daemons/, conf/ or setup.cfg starts it over; a repaired test does not. A missing program fails
# its tests. The long stress tests are optional: scripts/test.sh --long.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/budget.sh

product=(client daemons conf setup.cfg)
record=.cache/release/$({ git ls-tree HEAD "${product[@]}" && git diff HEAD "${product[@]}"; } | sha256sum | cut -c1-16)
case $* in
    "") ;;
    --restart) rm -f "$record" ;;
    -h | --help) sed -n '2,8s/^# \?//p' scripts/test-release.sh && exit ;;
    *) echo "test-release.sh: unknown argument $*; see --help" >&2 && exit 64 ;;
esac
if ((EUID)); then
    echo "test-release.sh: run it as root, or the tests with several hosts and users would be skipped" >&2
    exit 77
fi
[[ ! -s $record ]] || echo "== continuing: $(sort -u "$record" | wc -l) tests are finished"

scripts/install.sh dev
SECONDS=0
trap 'report_time "this run of tier 3" 120' EXIT
export CI=true
# Otherwise the commit of a repaired test would choose other rows of the long tables, and their files would run again.
export SEAMARK_PART=${SEAMARK_PART:-$((16#${record: -4}))}
scripts/provision.sh all -- scripts/test.sh --tier 3 --resume="$record"
# scripts/torch-versions.py covers torch's other NCCL backend.
TORCH_DIST_USE_NCCL2=0 scripts/test-gpu.sh --tier 3 --resume="$record"
echo "== all of tier 3 has passed"
