# `make` lists the targets. ARGS reaches the command behind a target, quoted as in a shell:
#   make train ARGS='--run.steps 20 --mesh.data 4'
#   make test ARGS='tests/laws -k layout'
# PYTHON names the interpreter that .venv/ is made from; remove .venv/ to change it.

CONFIG ?= configs/python_stdlib.py
EXTRA ?=
ARGS ?=
FUZZ_EXAMPLES ?= 1000
MINUTES ?= 10
SEED ?= $(shell date +%j%H%M)000

BIN := .venv/bin
SETUP := .venv/.setup
PYTEST := $(BIN)/python -m pytest
PARALLEL := -n auto --maxprocesses 4 --dist worksteal
BENCHMARKS ?= $(filter-out %/gpu.py,$(sort $(wildcard scripts/benchmarks/*.py)))
NOTEBOOKS ?= $(sort $(wildcard notebooks/*.ipynb))

# The first run has three kinds of parallelism. Options other than --run.* may not fit that mesh, and
# the number of accelerators is unknown, so those runs start from data parallelism.
FIRST_MESH := --mesh.data 2 --mesh.tensor 2 --mesh.stage 2 --optimizer.microbatches 2
FIRST_RUN := $(FIRST_MESH) --run.steps 160 --run.checkpoint-every 20 --run.evaluate-batches 8
OTHER_OPTIONS := $(filter-out file,$(origin CONFIG)) $(filter-out --run.%,$(filter --%,$(ARGS)))
ON_CPU := --cpu-devices 8 $(if $(strip $(OTHER_OPTIONS)),,$(FIRST_RUN))

# uv compiles no modules, so the first command has to store those that it imports.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help setup train test test-newest test-installed test-rest test-all fuzz test-gpu lint format lab notebooks docs bench bench-gpu confirm lock clean

help:  ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-12s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

setup: $(SETUP) $(EXTRA:%=$(SETUP)-%)  ## install the locked dependencies and `research` into .venv/; EXTRA=cuda13 (cuda12, tpu, compilers, gpu-compiler, torch, ray, federate, lm-eval, remote, sweeps, wandb) adds to it

$(SETUP): .python-version pyproject.toml requirements/dev.txt scripts/setup
	@scripts/setup
	@touch $@

$(SETUP)-%: $(SETUP)
	@scripts/setup $*
	@touch $@

$(SETUP)-torch: requirements/torch.txt

$(SETUP)-ray: requirements/ray.txt

$(SETUP)-federate: requirements/federate.txt

$(SETUP)-lm-eval: requirements/lm-eval.txt

$(SETUP)-remote: requirements/remote.txt

$(SETUP)-wandb: requirements/wandb.txt

$(SETUP)-sweeps: requirements/sweeps.txt

$(SETUP)-lab: requirements/lab.txt

$(SETUP)-docs: requirements/docs.txt

train: $(SETUP)  ## train a small language model on the accelerators, or on a mesh of 8 virtual CPU devices; CONFIG= another run
	$(BIN)/research train $(CONFIG) $(if $(wildcard $(SETUP)-cuda* $(SETUP)-tpu),,$(ON_CPU)) $(ARGS)

test: $(SETUP)  ## the quick tests: the main laws, for one algorithm of each family
	$(PYTEST) $(PARALLEL) -m quick $(ARGS)

test-newest:  ## the quick tests with the newest allowed versions, whatever the lock says
	@scripts/setup newest
	build/newest/bin/python -m pytest $(PARALLEL) -m quick $(ARGS)

test-installed:  ## the README's example and its light installation, from a wheel without the lock, outside the checkout
	scripts/check_installation

test-rest: $(SETUP)  ## what CI runs besides `make test`; some need root or an extra, and are skipped without it
	$(PYTEST) $(PARALLEL) -m "not quick and not exhaustive" $(ARGS)

# On a slow core, an exhaustive test can work for longer than the limit that ends a hang in CI.
test-all: $(SETUP)  ## all tests: every combination of models and meshes, all papers and benchmarks; ARGS='--part 3/8' for an eighth
	FUZZ_EXAMPLES=$(FUZZ_EXAMPLES) $(PYTEST) -m "" -o timeout=1800 -o faulthandler_timeout=3600 $(ARGS)

fuzz: $(SETUP)  ## random programs, histories and faults with new seeds; MINUTES=10, and SEED= repeats a call
	$(PYTEST) -v -m fuzz -o timeout=1800 -o faulthandler_timeout=3600 --fuzz $(MINUTES) --first-seed $(SEED) $(ARGS)

test-gpu: $(SETUP)  ## compare the kernels and the training on one GPU with plain JAX; needs EXTRA=cuda13
	@$(BIN)/python -m tests.gpu $(PARALLEL) $(ARGS)

lint: $(SETUP)  ## style, types, and which folder imports which
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy research
	$(BIN)/lint-imports

format: $(SETUP)  ## format the code, and apply the fixes of ruff
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

lab: $(SETUP)-lab  ## open the tutorials in JupyterLab
	$(BIN)/jupyter lab notebooks $(ARGS)

notebooks: $(SETUP)  ## execute every notebook; copies with their outputs go to build/notebooks/
	$(BIN)/python scripts/execute_notebooks.py --output build/notebooks $(ARGS) $(NOTEBOOKS)

docs: $(SETUP)-docs  ## build the documentation site in build/docs/
	$(BIN)/python -m scripts.documentation $(ARGS)

bench: $(SETUP)-torch  ## run scripts/benchmarks/, PyTorch's side included
	@set -e; for benchmark in $(BENCHMARKS); do \
	  echo "== $$benchmark"; $(BIN)/python "$$benchmark" $(ARGS); done

bench-gpu: $(SETUP)  ## time steps on one GPU beside PyTorch and JAX, and write the table of docs/benchmarks.md; needs EXTRA='cuda13 torch'
	@$(BIN)/python scripts/benchmarks/gpu.py $(ARGS)

# The summary is also written if a result differs, so that it agrees with the papers' pages.
confirm: $(SETUP)-gpu-compiler  ## check the stored results of all papers with this version, and rewrite their pages
	$(BIN)/research reproduce --confirm --record $(ARGS); status=$$?; \
	  $(BIN)/python scripts/write_result_pages.py && exit $$status

lock:  ## compile requirements/*.txt from pyproject.toml (needs uv); ARGS=--upgrade for newest versions
	scripts/lock $(ARGS)

clean:  ## remove the environment, builds and caches; runs/ stays
	rm -rf .venv build dist *.egg-info .pytest_cache .ruff_cache .mypy_cache .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
