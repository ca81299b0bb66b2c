# Runs the checks that need neither root nor the real data sets. `.ci/run` runs all of them.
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
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: tools/lock/*.txt
      - name: Cache the Horovod wheel
        uses: actions/cache@v4
        with:
          path: ~/.cache/hpctrain/wheels
          key: horovod-${{ hashFiles('tools/lock/*.txt', 'hpctrain/launch/install/horovod*') }}
      - run: make setup
      - run: make check
      - run: make docs
      - run: make test
