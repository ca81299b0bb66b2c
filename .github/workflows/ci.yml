# Runs the checks that need no root, micromamba or real data sets. `.ci/run` runs all of them.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.targets }} (torch ${{ matrix.torch }})
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        torch: [locked, "2.4", "2.16"] # the oldest and the newest supported release
        targets: [test test-slow, test-runs]
        include:
          - { torch: locked, targets: check docs test-studies }
          - { torch: locked, targets: test-frameworks }
          # These checks read frames and source, which differ between interpreters.
          - { torch: locked, python: "3.14", targets: test-checks }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python || '3.11' }}
          cache: pip
          cache-dependency-path: tools/lock/*.txt
      - name: Cache the Horovod wheel
        uses: actions/cache@v4
        with:
          path: ~/.cache/hpctrain/wheels
          key: horovod-${{ matrix.torch }}-${{ hashFiles('tools/lock/*.txt', 'hpctrain/launch/install/horovod*') }}
      - name: Replace the locked torch before Horovod is built for it
        if: matrix.torch != 'locked'
        run: |
          tools/setup train
          .venv/bin/python -m pip install "torch==${{ matrix.torch }}.*"
      - run: make setup
      - run: make ${{ matrix.targets }}
