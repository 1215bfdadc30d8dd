#!/bin/sh
# Installs what the tests need into .venv (made when there is none) and runs them.
#   tests/run.sh                  the default tests
#   tests/run.sh --quick          the same without most of the slow files
#   tests/run.sh --long           the long ones as well; `python -m tests.battery` also installs their servers
#   tests/run.sh -k scan -x       any other argument goes to pytest, which keeps no results; -n 0 uses one process
set -eu
cd "$(dirname -- "$0")/.."
unset PYTHONDONTWRITEBYTECODE # or each new process would compile the sources again
SHARDKV_PREPARE=test ./run_cluster.sh

case "$*" in
"") exec .venv/bin/python -m tests.battery --again --default ;;
--quick) exec .venv/bin/python -m tests.battery --again --quick ;;
--long) exec .venv/bin/python -m tests.battery --again tests ;;
esac
selection="not long"
if [ "$1" = --long ]; then
    selection=""
    shift
fi
exec .venv/bin/python -m pytest -n 2 --dist loadfile -m "$selection" "$@"
