# CI's tests for each change, and all tests at night. Runners lack the data sets of
# $RESEARCH_DATA, so the tests that need them are skipped and listed. `.ci/run` allows no skip.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  quick:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make lint test test-installed PYTHON=python ARGS=--no-skips

  rest:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5, 6]
    container:
      image: python:3.14-bookworm
      options: --init --privileged # several hosts are network namespaces
    env:
      FUZZ_EXAMPLES: 60 # as in .ci/run
    steps:
      - uses: actions/checkout@v5
      - run: bash .ci/system_packages
      - run: make setup EXTRA='torch ray federate lm-eval remote gpu-compiler sweeps wandb docs'
      - run: make test-rest ARGS='-n 2 --part ${{ matrix.part }}/${{ strategy.job-total }}'

  all:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5, 6, 7, 8]
    container:
      # DiLoCo's paper trains on Python's own source, so its stored curves need this patch.
      image: python:3.14.8-bookworm
      options: --init --privileged # several hosts are network namespaces
    steps:
      - uses: actions/checkout@v5
      - run: bash .ci/system_packages
      - run: make setup EXTRA='torch ray federate lm-eval remote compilers sweeps wandb docs'
      - run: make test-all ARGS='-n 2 --part ${{ matrix.part }}/${{ strategy.job-total }}'
      - run: make fuzz MINUTES=60 SEED=${{ github.run_number }}${{ matrix.part }}000

  manual:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target: [docs, notebooks]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          # Three notebooks train on Python's own source, so their numbers depend on its patch.
          python-version: "3.14.8"
      - run: make setup PYTHON=python EXTRA='torch ray federate lm-eval remote gpu-compiler sweeps wandb docs'
      - run: make ${{ matrix.target }}
      - if: matrix.target == 'notebooks'
        run: .venv/bin/python scripts/compare_notebooks.py build/notebooks/*.ipynb

  # XLA's faults differ between its versions. Each night has new seeds.
  partitioning:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        jax: [supported, newest]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install -e .
      - if: matrix.jax == 'newest'
        run: python -m pip install --upgrade jax jaxlib flax
      - run: |
          first=$(date +%s)
          python -m research.tools.doctor.partitioning --seeds $first $((first + 5000))

  # The flags that JAX marks as upgrades will become its defaults. Two are left out: JAX cannot yet
  # differentiate a scan with jax_scan3, and jax_disable_bwd_checks only removes checks.
  upgrade-flags:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: python:3.14-bookworm
      options: --init --privileged # several hosts are network namespaces
    env:
      JAX_REMAT3: 1
      JAX_REMAT_BARRIER_NO_COTANGENTS: 1
      JAX_CUSTOM_VJP3: 1
      JAX_CUSTOM_JVP3: 1
      JAX_ENABLE_CUSTOM_PRNG: 1
    steps:
      - uses: actions/checkout@v5
      - run: bash .ci/system_packages
      - run: make setup EXTRA=gpu-compiler
      - run: .venv/bin/python -m pytest -n 2 tests/parallel tests/own_models tests/models/test_inner_checkpoints.py

  # Shows whether the bounds of pyproject.toml can rise. No user gets these versions, so it may fail.
  beyond-bounds:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 30
    continue-on-error: true
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install -e '.[dev]'
      - run: python -m pip install --upgrade jax jaxlib flax
      - run: python -m pytest -n 2 -m quick
