#!/usr/bin/env bash
# Prints the path of a Python that can run Seamark and has the venv module. Exits with 69 if there is none.
#
#   scripts/find-python.sh              the version in .python-version, or else the newest older one
#   scripts/find-python.sh 3.13         this version
#   scripts/find-python.sh /bin/python  this program
#   scripts/find-python.sh --versions   only lists the versions, from .python-version down to the oldest supported one
set -euo pipefail
cd "$(dirname "$0")/.."

newest=$(<.python-version)
oldest=$(sed -n 's/^python_requires = >=//p' setup.cfg)
versions=$(seq --format 3.%g "${newest#3.}" -1 "${oldest#3.}")

# Ends the script if the program is suitable.
try() {
    local check="import ensurepip, sys, venv; sys.version_info < (${oldest/./, }) and sys.exit(1); print(sys.executable)"
    if "$1" -c "$check" 2>/dev/null; then
        exit
    fi
}

try_version() {
    # The distribution's Python comes first: pyenv builds without optimisations, which costs a sixth of the speed.
    try "/usr/bin/python$1"
    PYENV_VERSION=$1 try "python$1"
}

case ${1:-} in
    --versions) echo "$versions" && exit ;;
    "")
        for version in $versions; do
            try_version "$version"
        done
        # In the checkout, a version manager would insist on .python-version.
        cd /
        try python3
        ;;
    3.*) try_version "$1" ;;
    *) try "$1" ;;
esac
echo "Seamark needs Python $oldest or newer with the venv module, and found no such Python${1:+ as $1}." >&2
exit 69
