#!/bin/sh
# Installs what the tests need into .venv (made when there is none) and runs them.
#   tests/run.sh                  the default run: 3 to 4 minutes on two cores
#   tests/run.sh --long           the long battery as well
#   tests/run.sh -k scan -x       any other argument goes to pytest
# Five processes share the test files: many tests wait, for processes or time. -n 0 runs them in one.
set -eu
cd "$(dirname -- "$0")/.."
unset PYTHONDONTWRITEBYTECODE # or each new process would compile the sources again
SHARDKV_PREPARE=test ./run_cluster.sh

if [ "${1:-}" = "--long" ]; then
    shift
    exec .venv/bin/python -m pytest -n 5 --dist loadfile --no-loadscope-reorder "$@"
fi
exec .venv/bin/python -m pytest -n 5 --dist loadfile --no-loadscope-reorder -m "not long" "$@"
