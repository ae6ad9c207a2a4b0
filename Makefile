# `make` lists the targets. They run in a virtual environment that is created on first use.

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
INSTALL := $(BIN)/python -m pip install --quiet --constraint constraints.txt --editable
SEEDS ?= 300
MINUTES ?= 15

.PHONY: help demo run check format test test-all system compat deploy kubeadm compiled explore mutants coverage sim chaos soak bench site \
	dist eskerctl docker constraints clean

help:
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 15

$(READY): pyproject.toml constraints.txt
	$(PYTHON) -m venv $(VENV)
	$(INSTALL) '.[dev]'
	@touch $@

demo: $(READY) ## start three members, write through one, read from another, and stop
	$(BIN)/esker local --demo

run: $(READY) ## run three members until Ctrl-C, with their data in data/
	$(BIN)/esker local

check: $(READY) ## format, lint, imports, types and the fast tests
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/deno fmt --check
	$(BIN)/deno lint
	$(BIN)/lint-imports --no-cache
	$(BIN)/mypy
	$(BIN)/python -m pytest -q -m "not slow"

format: $(READY) ## format the code and apply the linter's automatic fixes
	$(BIN)/ruff check --fix-only .
	$(BIN)/ruff format .
	$(BIN)/deno fmt

test: ## the gate: `check`, the docs build, fixed seeds and the README's promises
	.ci/run

test-all: $(READY) test ## the gate, and then `system`, `compat` and `deploy` on the compiled build
	VENV=$(VENV) SEEDS=20 FUZZ_RUNS=0 .ci/compiled system compat deploy

system: $(READY) ## esker on real processes, with faults and hostile clients
	VENV=$(VENV) .ci/tier system

compat: $(READY) ## etcd, its tools and clients, Kubernetes, Patroni and upgrades
	VENV=$(VENV) .ci/tier compat

deploy: $(READY) ## the console, the packages, the chart and the commands in the docs
	VENV=$(VENV) .ci/tier deploy

docker: $(READY) ## the image, the compose file, the chart's pods and the systemd units
	VENV=$(VENV) .ci/tier docker

kubeadm: $(READY) ## the image and the chart in a kubeadm cluster, with failed writes and pauses
	VENV=$(VENV) WORKERS=0 .ci/tier kubeadm

compiled: $(READY) ## the compiled build: 550 equal simulation traces, the fuzzers and the gate's tier
	$(INSTALL) '.[fuzz]'
	VENV=$(VENV) .ci/compiled gate

explore: $(READY) ## simulation, Hypothesis, chaos and fuzzing on fresh seeds (MINUTES=15)
	$(INSTALL) '.[fuzz]'
	$(BIN)/python -m tests.explore --minutes $(MINUTES)

mutants: $(READY) ## plant bugs, and count how many the simulation catches (MINUTES=15)
	$(BIN)/python -m tests.simulation.planted --minutes $(MINUTES)

coverage: $(READY) ## branch coverage of the fast tests, with an HTML report in build/coverage
	$(BIN)/python -m pytest -q -m "not slow" --timeout=600 --cov --cov-report=term --cov-report=html

sim: $(READY) ## simulate clusters under faults, one run per seed (SEEDS=300)
	$(BIN)/python -m tests.simulation.simulator --seeds 0..$(SEEDS)

chaos: $(READY) ## five minutes of faults against three real members; report in build/chaos
	$(BIN)/python -m tests.chaos --seconds 300

soak: $(READY) ## 30 minutes of steady load; memory, descriptors, disk and latency must stay flat
	$(BIN)/python -m tests.chaos.soak --minutes 30

bench: $(READY) ## every feature through every interface, beside the programs in ETCD_BIN
	$(BIN)/python -m pip install --quiet aetcd
	$(BIN)/python -m tests.bench

site: $(READY) ## build the documentation in build/site and check its links
	$(INSTALL) '.[docs]'
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

dist: $(READY) ## build and check the wheels and sdists of esker and esker-client in build/dist
	rm -rf build/dist
	ESKER_COMPILE=pgo $(BIN)/python -m build --outdir build/dist
	$(BIN)/python -m build --outdir build/dist esker-client
	$(BIN)/twine check --strict build/dist/*

eskerctl: $(READY) ## build build/eskerctl, a single executable that needs no Python
	$(BIN)/pyinstaller --log-level WARN --distpath build --workpath build/pyinstaller eskerctl.spec

constraints: ## pin the latest versions in constraints.txt; use the oldest supported Python
	$(PYTHON) -m venv --clear build/constraints
	build/constraints/bin/python -m pip install --quiet --no-compile --editable '.[dev,docs,fuzz]'
	echo '# The versions that CI and the image use. Regenerate with `make constraints`.' >build/pins
	build/constraints/bin/python -m pip freeze --exclude esker >>build/pins
	mv build/pins constraints.txt
	rm -rf build/constraints

clean: ## remove the environment, caches and build output, but not data/
	rm -rf $(VENV) build .mypy_cache .ruff_cache .pytest_cache .hypothesis *.egg-info
