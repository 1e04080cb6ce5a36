# `make` alone prints the targets. Each one sets up what it needs: a virtual environment in $(VENV), with ftray installed
# from this tree and the versions of its dependencies that .ci/lock names.
# PYTHON=/path/to/python names the interpreter (3.14 or later); without it `.ci/find-python` looks for one.

VENV ?= .venv
PYTEST_ARGS ?=
PROCESSES ?= logical
# All tests run in PROCESSES processes (by default one for each core), whole modules at a time. The stacks of a test that
# hangs are then printed by faulthandler, since pytest-timeout can't be heard. A selection runs in one process, where --pdb
# and -s work.
SIDE_BY_SIDE = -n $(PROCESSES) --maxprocesses 4 --dist loadfile --no-loadscope-reorder -o faulthandler_timeout=59
PYTEST = -m pytest $(or $(PYTEST_ARGS),$(SIDE_BY_SIDE))
SIM ?=
BENCH ?=
MICRO_ARGS ?=
COVERAGE_ARGS ?=
MARKS ?= slow or heavy
CHAOS_ARGS ?=
FUZZ_ARGS ?= --seconds 60
LOCK_ARGS ?= --upgrade
LIBRARIES_VENV ?= .venv-libraries

PIP_INSTALL := -m pip --disable-pip-version-check install --quiet
RUNTIME := $(VENV)/.installed-runtime
DEV := $(VENV)/.installed-dev
EXTERNAL := $(VENV)/.installed-external
KUBERNETES := $(VENV)/.installed-kubernetes
SERVERS := .providers
CONDA := .conda
CONDA_VENV := .venv-conda
RAY := .venv-ray
PYTHONS := 3.14 3.15
LOWER := .venv-lower
NEWEST := .venv-newest
LOCK := .venv-lock
FUZZ := .venv-fuzz
DOCS := .venv-docs
MERMAID := .ci/manual/node_modules
AZURITE := .ci/azurite/node_modules
BIOME := .ci/biome/node_modules
COMPARISONS := .venv-bench-memory
LIBRARIES := $(LIBRARIES_VENV)/.installed-libraries
# EvoTorch needs `torch.jit.script`, which 2.16 has removed.
TORCH := torch==2.15.0
MODEL := sentence-transformers/all-MiniLM-L6-v2
SEAWEEDFS := seaweedfs=4.18

.DEFAULT_GOAL := help
.PHONY: help demo docs reference test test-heavy test-slow test-marked test-long install-external test-external install-programs install-conda test-conda install-providers test-providers install-libraries test-libraries lint sim sim-coverage chaos fuzz bench microbenchmarks planted python-for-comparisons python-for-libraries python-for-browser test-all test-lower-bounds test-newest lock clean
# A recipe that fails half-way leaves no stamp that looks finished.
.DELETE_ON_ERROR:
# Two targets asked for at once would make the same environment at the same time.
.NOTPARALLEL:

help: ## this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1|\2/p' $(MAKEFILE_LIST) | awk -F'|' '{printf "%-26s%s\n", $$1, $$2}'

demo: $(RUNTIME) ## a guided tour of what ftray does
	$(VENV)/bin/python -m ftray.demo

# Tests start thousands of processes. Without cached bytecode, each compiles the tests and whatever was edited since the
# installation.
test test-heavy test-slow test-marked test-long test-external test-conda test-providers test-libraries planted bench microbenchmarks: export PYTHONDONTWRITEBYTECODE :=

# The default tests wait for a fifth of their time, which a further process uses.
test: PROCESSES = $(shell expr $$(nproc) + 1)
test: $(DEV) ## all tests but the slow and heavy ones (PYTEST_ARGS='-k name' selects among all)
	$(VENV)/bin/python $(PYTEST) $(if $(PYTEST_ARGS),,-m 'not slow and not heavy')

test-heavy: $(DEV) ## modules that need large libraries, namespaces, many node starts or long searches
	$(VENV)/bin/python -m pytest $(SIDE_BY_SIDE) -m 'heavy and not slow'

test-slow: $(DEV) ## the slow ones: demos, long searches, clusters that are broken (PYTEST_ARGS selects)
	$(VENV)/bin/python $(PYTEST) -m 'slow and not long'

test-marked: $(DEV) ## the tests with some markers, but no long ones (MARKS='slow and not waits' selects)
	$(VENV)/bin/python $(PYTEST) -m '($(MARKS)) and not long'

test-long: $(DEV) ## further variants of slow tests, for which CI has no time
	$(VENV)/bin/python -m pytest $(SIDE_BY_SIDE) -m long

install-external: $(EXTERNAL) install-programs ## only install what test-external needs, but Chromium and Prometheus

# Leaves $(VENV) alone, so it may run beside another target.
install-programs: $(RAY)/.installed-ray $(AZURITE)/.package-lock.json
	@if command -v micromamba >/dev/null; then .ci/install-conda-packages $(CURDIR)/$(CONDA)/seaweedfs $(SEAWEEDFS); \
	else echo "micromamba is not on PATH, so SeaweedFS is not installed: the S3 tests are skipped unless 'weed' is on PATH"; fi

# Ray, browsers and the clients of object stores contact other hosts by themselves, so they get no network.
test-external: install-external ## tests with other programs: Chromium, Ray's job client, Prometheus, object stores (PYTEST_ARGS selects)
	PATH="$$PATH:$(CURDIR)/$(CONDA)/seaweedfs/bin:$(CURDIR)/$(AZURITE)/.bin" FTRAY_RAY_PYTHON=$(CURDIR)/$(RAY)/bin/python \
	    .ci/loopback-only $(VENV)/bin/python $(PYTEST) tests/external

install-conda: ## only install what test-conda needs
	.ci/install-conda-packages $(CURDIR)/$(CONDA)/python python=$(lastword $(PYTHONS))
	$(MAKE) --no-print-directory $(CONDA_VENV)/.installed-dev VENV=$(CONDA_VENV) PYTHON=$(CURDIR)/$(CONDA)/python/bin/python

test-conda: install-conda ## jobs and the core features on conda-forge's build of the newest Python; needs micromamba (PYTEST_ARGS selects)
	$(CONDA_VENV)/bin/python $(PYTEST) -m 'python_build and not slow'

install-providers: $(DEV) $(KUBERNETES) ## only install the servers of test-providers; needs micromamba and root
	.ci/install-provider-servers $(CURDIR)/$(SERVERS)

test-providers: install-providers ## tests with real Kubernetes and Slurm servers, as root (PYTEST_ARGS selects)
	$(VENV)/bin/python -m pytest tests/external/providers $(PYTEST_ARGS)

install-libraries: $(LIBRARIES) ## only install what test-libraries needs, into LIBRARIES_VENV

test-libraries: $(LIBRARIES) ## Modin, Daft, Ray Tune and other libraries that import ray, on ftray (PYTEST_ARGS selects)
	$(LIBRARIES_VENV)/bin/python -m pytest tests/external/libraries $(PYTEST_ARGS)

docs: $(DOCS)/.installed-docs $(MERMAID)/.package-lock.json ## the manual as a site with search, in build/manual/site
	$(DOCS)/bin/python .ci/manual/build_site.py
	@echo "To read it at http://127.0.0.1:8000, run: python3 -m http.server -b 127.0.0.1 -d build/manual/site"

reference: $(DEV) ## write the manual's pages of the Python API, commands, settings and errors from the code
	PYTHONPATH=.ci $(VENV)/bin/python -m manual.reference

lint: $(DEV) $(BIOME)/.package-lock.json ## ruff, Biome for the dashboard's scripts, mypy --strict, and the rules of who may import whom
	$(VENV)/bin/ruff check .
	@if command -v npm >/dev/null; then $(BIOME)/.bin/biome lint --error-on-warnings; \
	else echo "npm is not on PATH, so the dashboard's scripts are not linted"; fi
	$(VENV)/bin/mypy
	$(VENV)/bin/python -m pytest -q tests/unit/project/test_layers.py

SEARCH = $(VENV)/bin/python -m property_tests.searches
sim: $(DEV) ## longer searches in the simulator (SIM='programs --seeds 0..1999' selects one, SIM=--help lists them)
ifdef SIM
	$(SEARCH) $(SIM)
else
	$(SEARCH) heads --seeds 0..999
	$(SEARCH) programs --seeds 0..499
	$(SEARCH) autoscaling
	$(SEARCH) scheduling --seeds 0..229
endif

planted: $(DEV) ## check that the searches, the properties and chaos runs find each planted defect
	FTRAY_CHAOS_PLANTED=1 $(VENV)/bin/python -m pytest $(SIDE_BY_SIDE) -k 'planted or mistake'

sim-coverage: $(DEV) ## branch coverage of recovery, ownership and pulls in the simulator (COVERAGE_ARGS='--seeds 150')
	$(VENV)/bin/python tests/support/sim_coverage.py $(COVERAGE_ARGS)

chaos: $(DEV) ## break real clusters in all ways there are, and find planted defects (CHAOS_ARGS='workers nodes' selects suites)
	$(VENV)/bin/python -m chaos.batch $(CHAOS_ARGS)
	$(if $(CHAOS_ARGS),,FTRAY_CHAOS_PLANTED=1 $(VENV)/bin/python -m pytest -q -n0 tests/integration/chaos/test_chaos_planted.py)

fuzz: $(FUZZ)/.installed-fuzz ## a search for input that our parsers can't take (FUZZ_ARGS='frames journal --seconds 600')
	$(FUZZ)/bin/python -m property_tests.fuzz $(FUZZ_ARGS)

bench: $(RUNTIME) ## benchmarks; by default single operations, beside Ray (BENCH='memory/sorts spot' selects, BENCH=--list lists)
	@$(VENV)/bin/python $(COMPILE)
	@$(VENV)/bin/python -m benchmarks --make '$(MAKE_COMMAND)' $(BENCH)

microbenchmarks: $(RUNTIME) ## the suite micro, with a page and profiles (MICRO_ARGS='tasks --against ray --write FILE')
	@$(VENV)/bin/python $(COMPILE)
	@$(VENV)/bin/python -m benchmarks.micro $(MICRO_ARGS)

# The runner of `make bench` makes these for the environments of the selected suites. Each prints the command that starts its
# interpreter, without a network.
python-for-comparisons: $(COMPARISONS)/.installed-bench-memory
	@echo python: $(CURDIR)/.ci/loopback-only $(abspath $(COMPARISONS))/bin/python

python-for-libraries: $(LIBRARIES)
	@echo python: $(CURDIR)/.ci/loopback-only $(abspath $(LIBRARIES_VENV))/bin/python

python-for-browser: $(EXTERNAL)
	@echo python: $(CURDIR)/.ci/loopback-only $(abspath $(VENV))/bin/python

test-all: ## all tests on each supported Python that is installed, then test-conda, -external, -providers and -libraries
	@found=; failed=; \
	for version in $(PYTHONS); do \
	    python=$$(.ci/find-python $$version) || continue; \
	    found="$$found $$version"; \
	    echo "== Python $$version: $$python"; \
	    $(MAKE) --no-print-directory -k test test-heavy test-slow test-long VENV=.venv-$$version PYTHON="$$python" || failed="$$failed $$version"; \
	done; \
	[ -n "$$found" ] || { echo "no supported Python found" >&2; exit 1; }; \
	for target in test-conda test-external test-providers test-libraries; do \
	    echo "== make $$target"; \
	    $(MAKE) --no-print-directory $$target || failed="$$failed $$target"; \
	done; \
	[ -z "$$failed" ] || { echo "failed:$$failed (ran on Python$$found)" >&2; exit 1; }; \
	echo "passed on Python$$found"

test-lower-bounds: $(LOWER)/.installed-lower ## all tests with the oldest dependencies that pyproject.toml allows
	$(LOWER)/bin/python $(PYTEST)

test-newest: ## all tests with the newest versions of all dependencies, whatever is locked
	$(call make_venv,$(NEWEST),PYTHON='$(PYTHON)' .ci/find-python)
	$(NEWEST)/bin/python $(PIP_INSTALL) --upgrade --upgrade-strategy eager -e '.[test]'
	$(NEWEST)/bin/python $(PYTEST)

lock: ## lock the newest versions of all dependencies (LOCK_ARGS= keeps those that still fit)
	$(call make_venv,$(LOCK),PYTHON='$(PYTHON)' .ci/find-python)
	$(LOCK)/bin/python $(PIP_INSTALL) --upgrade uv
	.ci/renew-lock $(LOCK)/bin $(LOCK_ARGS)

clean: ## remove the environments and caches that these targets made
	rm -rf .venv $(addprefix .venv-,$(PYTHONS)) $(CONDA) $(TEST_ONLY_VENVS) $(RAY) $(LOWER) $(NEWEST) $(LOCK) $(FUZZ) $(DOCS) $(MERMAID) $(AZURITE) $(BIOME) $(COMPARISONS) .venv-libraries $(SERVERS) .pytest_cache .mypy_cache .ruff_cache .hypothesis build dist
	find ftray chaos benchmarks tests property_tests -name __pycache__ -type d -prune -exec rm -rf {} +

# Makes the environment $(1), unless it is there and its interpreter still runs, with the Python that the command $(2) prints.
define make_venv
	@if ! $(1)/bin/python -m pip --version >/dev/null 2>&1; then \
	    python=$$($(2)) || exit 1; \
	    echo "$(1): new environment with $$python"; \
	    "$$python" -m venv --clear $(1); \
	fi
endef

# Compiled here, because a node starts twice as fast with compiled modules, and some environments forbid writing them when
# they are first imported.
COMPILE := -m compileall -q ftray chaos benchmarks
# pip would use one core, and also compile the packages' own tests, which are a third of their code. Like pip, this ignores files
# that do not compile.
COMPILE_PACKAGES := -m compileall -qq -j 0 -x '/site-packages/.*/tests/'
# These run only tests, which compile the few modules that they import. CI makes the second one.
TEST_ONLY_VENVS := $(CONDA_VENV) .venv-external

# Installs what .ci/lock/$(1).txt lists, each file checked against its hash, and this tree. Some packages come as source, and
# pip installs for a moment what builds them: these constraints hold for that too (newer versions of pip know the second name).
# The lock lists all dependencies. Without --no-deps, an old pip would ignore the pin of one that is required with an extra.
define install_locked
	$(call make_venv,$(VENV),PYTHON='$(PYTHON)' .ci/find-python)
	@echo "$(VENV): installing what .ci/lock/$(1).txt lists"
	@export PIP_CONSTRAINT=.ci/lock/build.txt PIP_BUILD_CONSTRAINT=.ci/lock/build.txt; \
	$(VENV)/bin/python $(PIP_INSTALL) --use-pep517 --no-compile --no-deps --require-hashes -r .ci/lock/$(1).txt && \
	$(VENV)/bin/python $(PIP_INSTALL) --no-deps -e .
	@said=$$($(VENV)/bin/python -m pip --disable-pip-version-check check) || { echo "$$said" >&2; \
	    echo ".ci/lock does not have what pyproject.toml asks for: run 'make lock LOCK_ARGS='" >&2; exit 1; }
	@$(VENV)/bin/python $(COMPILE)
	@$(if $(filter $(VENV),$(TEST_ONLY_VENVS)),,$(VENV)/bin/python $(COMPILE_PACKAGES) $(VENV)/lib || true)
endef

# The stamps are older than these files after a change to them, and the installation is then done again.
$(RUNTIME): pyproject.toml .ci/lock/runtime.txt .ci/lock/build.txt
	$(call install_locked,runtime)
	@touch $@

$(DEV): pyproject.toml .ci/lock/dev.txt .ci/lock/build.txt
	$(call install_locked,dev)
	@touch $@ $(RUNTIME)

$(EXTERNAL): pyproject.toml .ci/lock/external.txt .ci/lock/build.txt
	$(call install_locked,external)
	@touch $@ $(RUNTIME)

$(KUBERNETES): pyproject.toml .ci/lock/kubernetes.txt .ci/lock/build.txt
	$(call install_locked,kubernetes)
	@touch $@ $(RUNTIME)

$(RAY)/.installed-ray: .ci/lock/ray.txt
	$(call make_venv,$(RAY),PYTHON='$(PYTHON)' .ci/find-python)
	@echo "$(RAY): installing what .ci/lock/ray.txt lists"
	@$(RAY)/bin/python $(PIP_INSTALL) --no-compile --no-deps --require-hashes -r .ci/lock/ray.txt
	@touch $@

$(DOCS)/.installed-docs: .ci/lock/docs.txt
	$(call make_venv,$(DOCS),PYTHON='$(PYTHON)' .ci/find-python)
	@echo "$(DOCS): installing what .ci/lock/docs.txt lists"
	@$(DOCS)/bin/python $(PIP_INSTALL) --no-compile --no-deps --require-hashes -r .ci/lock/docs.txt
	@touch $@

# Without npm the site shows its diagrams as text.
.ci/%/node_modules/.package-lock.json: .ci/%/package-lock.json
	@if command -v npm >/dev/null; then cd .ci/$* && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error; fi

# Without dependencies, since the lock lists them all and departs from what some packages declare (see .ci/libraries).
$(LIBRARIES): pyproject.toml .ci/lock/libraries.txt .ci/lock/build.txt $(wildcard .ci/libraries/rays/*.txt)
	$(call make_venv,$(LIBRARIES_VENV),PYTHON='$(PYTHON)' .ci/find-python)
	@echo "$(LIBRARIES_VENV): installing $(TORCH) and what .ci/lock/libraries.txt lists"
	@$(LIBRARIES_VENV)/bin/python $(PIP_INSTALL) $(TORCH)
	@export PIP_BUILD_CONSTRAINT=.ci/lock/build.txt; \
	$(LIBRARIES_VENV)/bin/python $(PIP_INSTALL) --use-pep517 --no-deps --require-hashes -r .ci/lock/libraries.txt && \
	$(LIBRARIES_VENV)/bin/python $(PIP_INSTALL) --no-deps -e .
	@for lock in .ci/libraries/rays/*.txt; do \
	    $(LIBRARIES_VENV)/bin/python $(PIP_INSTALL) --no-deps --require-hashes -r $$lock \
	        --upgrade --target $(LIBRARIES_VENV)/rays/$$(basename $$lock .txt) || exit 1; \
	done
	@HF_HUB_DISABLE_TELEMETRY=1 HF_HOME=$(LIBRARIES_VENV)/huggingface $(LIBRARIES_VENV)/bin/python -c \
	    'from sentence_transformers import SentenceTransformer; SentenceTransformer("$(MODEL)")'
	@$(LIBRARIES_VENV)/bin/python $(COMPILE)
	@touch $@

$(COMPARISONS)/.installed-bench-memory: VENV := $(COMPARISONS)
$(COMPARISONS)/.installed-bench-memory: pyproject.toml .ci/lock/bench-memory.txt .ci/lock/build.txt
	$(call install_locked,bench-memory)
	@touch $@

$(LOWER)/.installed-lower: pyproject.toml .ci/lower_bounds.py
	$(call make_venv,$(LOWER),.ci/find-python $(firstword $(PYTHONS)))
	$(LOWER)/bin/python .ci/lower_bounds.py pyproject.toml > $(LOWER)/constraints.txt
	$(LOWER)/bin/python $(PIP_INSTALL) -c $(LOWER)/constraints.txt -e '.[test]'
	@touch $@

# The fuzzer has no wheel for Python 3.15, and building it takes clang.
$(FUZZ)/.installed-fuzz: VENV := $(FUZZ)
$(FUZZ)/.installed-fuzz: pyproject.toml .ci/lock/fuzz.txt .ci/lock/build.txt
	$(call make_venv,$(FUZZ),.ci/find-python 3.14)
	$(call install_locked,fuzz)
	@touch $@
