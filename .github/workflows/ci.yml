# What every change must pass. The logic is in the scripts of .ci/, which also run on your machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        python: ["3.15"]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      # tests/servers.sh installs Debian's packages, as root. --init reaps the processes that tests leave as orphans.
      image: python:${{ matrix.python }}-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the tests install earlier releases from the history
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  clients:
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest]
        python: ["3.15"]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: .ci/clients
        shell: bash
        env:
          PYTHONUTF8: "1"
          SHARDKV_PURE_PYTHON: ${{ runner.os == 'Windows' && '1' || '0' }}

  manual:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: SHARDKV_PURE_PYTHON=1 pip install --constraint .ci/requirements.txt --editable '.[docs]'
      - run: python -m tests.make_site
      - uses: actions/upload-pages-artifact@v4 # the release workflow publishes it
        with:
          path: dist/manual
