# `make help` lists the targets.

PYTHON ?= python3
PYTHON_VERSION := $(file < .python-version)
BIN := .venv/bin
LOCKS := deploy/requirements
INSTALLED := .venv/installed
INSTALLED_DEV := .venv/installed-dev
INSTALLED_DOCS := .venv/installed-docs
INSTALLED_PEERS := .local/peers/installed
# The locks are complete, so pip has nothing to resolve.
PIP_INSTALL = -m pip install -qq --disable-pip-version-check --require-hashes --no-deps \
	$(addprefix -r ,$(filter %.txt,$^))
COMPILE = $(BIN)/uv pip compile --quiet --universal --python-version $(PYTHON_VERSION) \
	--generate-hashes --custom-compile-command "make lock" $(if $(UPGRADE),--upgrade)

# Processes start faster when they find compiled code.
export PYTHONDONTWRITEBYTECODE =

# Each test process has its own servers, and spends much of its time waiting for them.
# CI takes fewer, because a drill's processes poll for as long as other tests hold up the drill.
PROCESSES = 5
test test-slow test-full coverage: PROCESSES = 3
PARALLEL ?= --numprocesses $(PROCESSES) --dist loadfile --no-loadscope-reorder
PYTEST = -m pytest $(PARALLEL) $(TESTS)

.PHONY: help up down logs demo test test-slow test-full test-release test-celery \
	coverage chaos soak bench docs schema format lint system-tools lock clean
.DEFAULT_GOAL := up

help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) \
		| awk -F ':.*## ' '{ printf "make %-14s %s\n", $$1, $$2 }'

# No shell in between, so that the platform stops when this make is killed.
up: $(INSTALLED) ## run the whole platform on this machine until Ctrl-C (the default)
	@$(BIN)/python -m deploy.local.make_up --follow-parent

down: $(INSTALLED) ## stop what `make up` started
	@$(BIN)/python -m deploy.local.make_down

logs: ## follow the logs of `make up`
	@tail -F .local/logs/*.log

demo: $(INSTALLED) ## beside `make up`: resends, retries, a lease, the cache and a dead letter
	@$(BIN)/python -m deploy.local.make_demo

test: $(INSTALLED_DEV) ## the quick tests of every feature; TESTS=tests/locks selects some
	$(BIN)/python $(PYTEST) --suite quick

test-slow: $(INSTALLED_DEV) ## all other tests of CI; needs `make system-tools`
	$(BIN)/python $(PYTEST) --suite slow

test-full: $(INSTALLED_DEV) ## the quick and the slow tests
	$(BIN)/python $(PYTEST) --suite quick --suite slow

test-celery: $(INSTALLED_DEV) ## Celery's own tests, plain and durable; CELERY_TESTS="-k chord" selects
	$(BIN)/python -m tests.celery_suite $(CELERY_TESTS)

# One after another, because each of them needs the whole machine.
test-release: $(INSTALLED_DEV) ## what is too long for CI: matrices, Celery's own tests, chaos, soak
	$(BIN)/python $(PYTEST) --suite release
	$(MAKE) test-celery
	$(MAKE) chaos
	$(MAKE) soak

SUITES ?= quick slow
coverage: $(INSTALLED_DEV) ## branch coverage of every process; SUITES=quick selects
	$(BIN)/coverage erase
	$(BIN)/coverage run $(PYTEST) $(addprefix --suite ,$(SUITES))
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage report

SECONDS ?= 600
chaos: $(INSTALLED_DEV) ## random faults on each broker; SECONDS=600 SEED=7 repeats a run
	CHAOS_SECONDS=$(SECONDS) CHAOS_SEED=$(SEED) $(BIN)/python -m pytest -s \
		$(addprefix tests/failure_lab/,test_failure_lab.py test_task_endpoint.py \
		test_shop_tasks.py test_idempotent_view.py test_database_restarts.py test_gathering.py)

OPERATIONS ?= 100000
soak: $(INSTALLED_DEV) ## a long run that looks for leaks; OPERATIONS=100000 SEED=7 THREADS=8
	SOAK_OPERATIONS=$(OPERATIONS) SOAK_SECONDS=14400 SOAK_THREADS=$(THREADS) CHAOS_SEED=$(SEED) \
		$(BIN)/python -m pytest -s tests/failure_lab/test_soak.py

bench: $(INSTALLED_DEV) $(INSTALLED_PEERS) ## compare with other tools; BENCH="--rounds 1" is quicker
	$(BIN)/python -m tests.bench $(BENCH)

schema: $(INSTALLED_DEV) ## after a change of SQL: write docs/schema.sql and docs/statements.sql
	WRITE_SCHEMA=1 $(BIN)/python -m pytest tests/docs/test_schema.py

docs: $(INSTALLED_DOCS) ## refresh the reference, and build the manual into .local/site
	$(BIN)/python -m docs.site.reference
	$(BIN)/mkdocs build --strict --config-file docs/site/mkdocs.yml
	@echo "To read and search it: $(BIN)/mkdocs serve --config-file docs/site/mkdocs.yml"

format: $(INSTALLED_DEV) ## format the code and apply the linter's fixes
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

lint: $(INSTALLED_DEV) ## style, types, import layers and Django's checks
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m tests.lab.imported_tests
	$(BIN)/python -m deploy.local.django_checks

system-tools: ## install the Debian packages that the slow tests need
	@.ci/system-tools

lock: | $(BIN)/uv ## pin the dependencies of pyproject.toml; UPGRADE=1 takes the newest
	$(COMPILE) -o $(LOCKS)/base.txt pyproject.toml --extra flower --extra sentry --group project
	$(COMPILE) -o $(LOCKS)/otel.txt -c $(LOCKS)/base.txt pyproject.toml --extra otel \
		$$(sed -nE 's/^([a-z0-9-]+)==.*/--no-emit-package \1/p' $(LOCKS)/base.txt)
	$(COMPILE) -o $(LOCKS)/local.txt -c $(LOCKS)/base.txt --group local
	$(COMPILE) -o $(LOCKS)/dev.txt -c $(LOCKS)/base.txt -c $(LOCKS)/local.txt --group dev
	$(COMPILE) -o $(LOCKS)/docs.txt -c $(LOCKS)/base.txt -c $(LOCKS)/dev.txt --group docs
	$(COMPILE) -o $(LOCKS)/stubs.txt --no-deps --group stubs
	$(COMPILE) -o $(LOCKS)/bench.txt -c $(LOCKS)/base.txt --group bench
	$(BIN)/uv pip compile --quiet --resolution lowest-direct pyproject.toml \
		| $(COMPILE) -o $(LOCKS)/oldest.txt -c - pyproject.toml --extra sentry --group versions

clean: ## remove the environment, all local data and the caches
	@test ! -x $(BIN)/python || $(BIN)/python -m deploy.local.make_down --clean
	rm -rf .venv .local .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(INSTALLED): $(LOCKS)/base.txt $(LOCKS)/local.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' \
		|| { echo "Python 3.15 or later is needed: make PYTHON=/path/to/python3.15" >&2; exit 1; }
	@echo "Installing Python packages into .venv (about a minute) ..."
	@test -x $(BIN)/pip || $(PYTHON) -m venv .venv
	@$(BIN)/python $(PIP_INSTALL) || { echo \
		"Packages come from PyPI. Behind a proxy set HTTPS_PROXY, for a mirror PIP_INDEX_URL." >&2; \
		exit 1; }
	@touch $@

$(INSTALLED_DEV): $(INSTALLED) $(LOCKS)/dev.txt $(LOCKS)/otel.txt
	@echo "Installing the test and lint tools ..."
	@$(BIN)/python $(PIP_INSTALL)
	@touch $@

$(INSTALLED_DOCS): $(INSTALLED) $(LOCKS)/docs.txt
	$(BIN)/python $(PIP_INSTALL)
	@touch $@

$(INSTALLED_PEERS): $(LOCKS)/bench.txt
	$(PYTHON) -m venv --clear .local/peers
	.local/peers/bin/python $(PIP_INSTALL)
	@touch $@

$(BIN)/uv:
	@$(MAKE) $(INSTALLED_DEV)
