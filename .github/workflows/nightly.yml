# The proof and the search, each on a machine of its own.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        command: [pytest -n 3 --no-skips tests, tests.search --minutes 60]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # The tests mount file systems, create network namespaces and boot systemd.
      image: python:3.15-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the tests install earlier releases from the history
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: tests/servers.sh --long
      - run: .ci/install
      - run: .venv/bin/python -m ${{ matrix.command }}
