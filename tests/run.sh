#!/bin/sh
# Installs what the tests need into .venv (made when there is none) and runs them.
#   tests/run.sh                      the default run: about 4 minutes on two cores
#   tests/run.sh --long               the long battery as well
#   tests/run.sh --long --part 3/12   the third of 12 parts of equal length; see tests/battery
#   tests/run.sh -k scan -x           any other argument goes to pytest
# Several processes share the test files: many tests wait, for processes or time. -n 0 runs them in one.
# The default run has only three, since each collects all tests and starts clusters of its own.
set -eu
cd "$(dirname -- "$0")/.."
unset PYTHONDONTWRITEBYTECODE # or each new process would compile the sources again
SHARDKV_PREPARE=test ./run_cluster.sh

if [ "${1:-}" = "--long" ]; then
    shift
    # A part may consist of one file, so an idle process takes over tests from a busy one.
    exec .venv/bin/python -m pytest -p tests.battery.plugin -n 5 --dist worksteal "$@"
fi
exec .venv/bin/python -m pytest -n 3 --dist loadfile --no-loadscope-reorder -m "not long" "$@"
