# Targets are listed by `make help`. Every target that needs the environment makes it first.

.DEFAULT_GOAL := help
SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
MAKEFLAGS += --no-print-directory

# A module system's PYTHONPATH and ~/.local would shadow what .venv holds.
unexport PYTHONPATH
export PYTHONNOUSERSITE := 1
# Images often set this one; each of a test's many processes would compile hpctrain again.
unexport PYTHONDONTWRITEBYTECODE

BIN := .venv/bin
DOCS_ENV := build/docs-env
LINT_ENV := build/lint-env
SIZES := 1 2 3 4
RANK_TESTS := tests/ranks
FOUR_METHODS := tests/ranks/test_four_methods.py::test_all_four_methods_take_effect_and_resume_bitwise
WORKERS := 2
# `make trainings TIER=release` runs the cases of that stage that CI leaves out.
TIER := not release
MARKERS = not frameworks
FILES :=
SELECT = -m "($(TIER)) and ($(MARKERS))" $(FILES)
ONE_THREAD = OMP_NUM_THREADS=$${OMP_NUM_THREADS:-1}
PYTEST = $(BIN)/python -m pytest --durations=15
# Whole jobs wait for much of their time, so twice as many run at once and keep the cores busy.
JOB_OPTIONS = -n $$((2 * $(WORKERS))) --dist worksteal --timeout 900
# Asked for explicitly, or the environment that is active, else .venv.
HOROVOD_PYTHON = $(or $(PYTHON),$(if $(VIRTUAL_ENV)$(CONDA_PREFIX),python3,$(BIN)/python))

export PYTHON
# make has a CXX of its own; only one that somebody chose is passed on.
ifneq ($(origin CXX),default)
export CXX
endif

.PHONY: help setup demo test test-slow unit ranks test-runs trainings faults test-frameworks \
  test-checks test-oldest test-compiler test-debian test-studies cluster-smoke test-cluster \
  test-release gpu lint check docs format horovod clean

help: ## List the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sort | sed -E 's/^([a-z-]+):.*## /  make \1\t/' | expand -t 24

setup: ## Make or renew .venv: torch, an MPI, hpctrain, Horovod (minutes once, then an instant)
	@tools/setup

# Only what training needs: the rest takes minutes.
demo: ## Train the built-in run, a CNN on handwritten digits, with 2 ranks
	@tools/setup train
	@tools/launch 2 -- $(BIN)/hpctrain
	@echo "      (these commands need the environment: . $(BIN)/activate)"
	@tools/setup --ready 2>/dev/null || \
	  echo "      make setup adds Horovod, which is optional, and what tests need"

test: setup ## Run the fast tests: unit, 2 ranks, and the four methods (ARGS=--shuffle=SEED for another order)
	@start=$$SECONDS; \
	  skips=$$(mktemp); trap 'rm -f "$$skips"' EXIT; export HPCTRAIN_HOROVOD_SKIPS=$$skips; \
	  $(MAKE) unit ranks MARKERS="not slow and not frameworks" FILES=--skip-slow-files SIZES=2 --jobs=1; \
	  $(MAKE) ranks SIZES=4 RANK_TESTS=$(FOUR_METHODS); \
	  $(BIN)/python -m tests.support.needs "$$skips" $$((SECONDS - start))

test-slow: setup ## Run CI's other tests of these two folders, ranks also with 1, 3 and 4 ranks
	@$(MAKE) unit ranks MARKERS="slow and not frameworks" SIZES=2 --jobs=1
	@$(MAKE) ranks SIZES="$(filter-out 2,$(SIZES))"

test-release: ## Run all tests: CI, the cases that it leaves out, and the cluster (root, hours)
	@.ci/run
	@$(MAKE) unit ranks test-runs test-frameworks TIER=release --jobs=1
	@$(MAKE) test-cluster test-debian --jobs=1

unit: setup ## Run the tests of one process, WORKERS=2 at a time (0: none beside the first)
	@$(ONE_THREAD) $(PYTEST) tests/unit $(SELECT) -n $(WORKERS) --dist worksteal $(ARGS)

test-runs: setup ## Run the longer tests: whole trainings, also killed and stopped (trainings, faults)
trainings: setup ## Run the tests that train whole models, with threads as ranks
faults: setup ## Run the tests that start whole jobs and let something go wrong
test-runs: FOLDERS = tests/faults tests/trainings
trainings faults: FOLDERS = tests/$@
test-runs trainings faults:
	@$(ONE_THREAD) $(PYTEST) $(FOLDERS) $(SELECT) $(JOB_OPTIONS) $(ARGS)

# Only the files that use the marker, because each worker would collect ten thousand other cases.
FRAMEWORK_FILES = $$(grep -rlE 'mark\.frameworks|framework_params|contract.*entry_points' \
  --include='test_*.py' tests/trainings tests/faults tests/unit | sort)
test-frameworks: MARKERS = frameworks
test-frameworks: ## Add Lightning, Transformers and the other optional libraries, and run their tests
	@tools/setup frameworks
	@HPCTRAIN_REQUIRE_FRAMEWORKS=1 $(ONE_THREAD) $(PYTEST) $(FRAMEWORK_FILES) $(SELECT) $(JOB_OPTIONS) $(ARGS)

test-checks: setup ## Run the tests of the checks that read a script's frames and source
	@$(ONE_THREAD) $(PYTEST) tests/unit/custom_loop/checks $(SELECT) $(ARGS)

test-oldest: setup ## Stop and resume a script with the oldest Python and dependencies (needs micromamba)
	@$(BIN)/python tools/check_oldest_versions.py

test-compiler: setup ## Check Horovod's patched source with the newest GCC (needs micromamba)
	@$(BIN)/python tools/check_horovod_source.py

test-debian: setup ## Run the README's commands on the newest stable Debian, as an ordinary user (root)
	@HPCTRAIN_DATA=$${HPCTRAIN_DATA:-../shared/data} tools/readme_on_debian

# Ranks always see a terminal under Open MPI, so color is decided out here.
ranks: setup ## Run the tests under mpirun with 1, 2, 3 and 4 ranks (SIZES="2 4" for fewer)
	@color=no; [ ! -t 1 ] || color=auto; \
	for size in $(SIZES); do \
	  echo "== tests/ranks with $$size rank(s)"; \
	  $(ONE_THREAD) tools/launch $$size -- $(PYTEST) --color=$$color $(RANK_TESTS) $(SELECT) $(ARGS) || { \
	    code=$$?; echo "make ranks: failed with $$size rank(s), code $$code" >&2; exit $$code; }; \
	done

test-studies: setup ## Run the tests of the measuring scripts and of the runner of tests/ranks
	@$(ONE_THREAD) $(PYTEST) tests/studies -n $(WORKERS) --dist loadfile $(ARGS)

# Both need root, and install packages (Debian) where they lack some.
CLUSTER = PATH="$(CURDIR)/$(BIN):$$PATH" HPCTRAIN_REQUIRE_CLUSTER=1 OMP_NUM_THREADS=1 \
  $(PYTEST) tests/cluster

cluster-smoke: setup ## On four virtual nodes: train, stop and resume under SLURM (root, micromamba)
	@$(BIN)/python -m tests.cluster.packages && $(CLUSTER) -m smoke $(ARGS)

test-cluster: setup ## All tests on virtual nodes: SLURM, PBS, Apptainer, 3 MPIs (root, over an hour)
	@$(BIN)/python -m tests.cluster.packages && $(BIN)/python -m tests.cluster.images.install && \
	  $(CLUSTER) $(ARGS)

gpu: setup ## Check and measure hpctrain on a GPU (10 minutes; ARGS=checks or ARGS=timings for half)
	@$(BIN)/python -m benchmarks.gpu $(ARGS)

# An environment of its own, so that CI has the linter's answer before it installs torch.
$(LINT_ENV)/installed: tools/lock/dev.txt
	@$(or $(PYTHON),python3) -m venv --clear $(LINT_ENV)
	@$(LINT_ENV)/bin/python -m pip install --quiet ruff -c $<
	@touch $@

lint: $(LINT_ENV)/installed ## Check format and lint
	@$(LINT_ENV)/bin/ruff format --check . && $(LINT_ENV)/bin/ruff check .

check: lint setup ## Check format, lint and types
	@$(BIN)/mypy

# An environment of its own, because the site needs neither torch nor MPI.
$(DOCS_ENV)/installed: tools/lock/docs.txt
	@$(or $(PYTHON),python3) -m venv --clear $(DOCS_ENV)
	@$(DOCS_ENV)/bin/python -m pip install --quiet -r $<
	@touch $@

docs: $(DOCS_ENV)/installed ## Build the manual as a site in build/site; a broken link is an error
	@$(DOCS_ENV)/bin/python -m mkdocs build --strict
	@echo "make docs: to read the site, run: python3 -m http.server -b localhost -d build/site"

format: setup ## Put the code into its one format
	@$(BIN)/ruff format . && $(BIN)/ruff check --fix .

horovod: ## Build Horovod for the active environment, keep the wheel, install it
	@[ -x "$$(command -v $(HOROVOD_PYTHON))" ] || { \
	  echo "make horovod: no environment is active and .venv does not exist: activate the one that" \
	    "holds hpctrain, name its Python (make horovod PYTHON=...), or run: make setup" >&2; exit 2; }
	@$(HOROVOD_PYTHON) -m hpctrain horovod

clean: ## Remove .venv and what tools left; kept wheels and runs stay
	@rm -rf .venv .venv.old-* .venv.lock .venv.log build dist ./*.egg-info \
	  .pytest_cache .mypy_cache .ruff_cache .hypothesis
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
