#!/bin/sh
# Installs what the tests need into .venv, unless it is there already, and runs pytest with the arguments given.
set -eu
cd "$(dirname -- "$0")/.."
.ci/install
exec .venv/bin/pytest -n 4 "$@"
