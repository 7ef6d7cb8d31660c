# Builds for tests all use this selection. A narrower one would resolve different features and
# rebuild the dependencies.
SELECT := --workspace --all-targets --locked --profile test
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
BIN := $(TARGET_DIR)/debug
STEP := scripts/step
# Builds only the product, without test features.
PRODUCT := --locked --package higuma-cli --bin higuma
BUILD_DEMO := cargo build $(PRODUCT) --package higuma-e2e --bin demo
E2E := --filterset 'binary(e2e)'
RUN_LONG := scripts/run-tests long --test-threads 1
# Makes targets in order, continues after a failure, and ends with the skips and the failures.
RUN_ALL := scripts/summarize $(MAKE) --no-print-directory -j1 --keep-going

export HIGUMA_ENVOY ?= $(CURDIR)/.tools/envoy-1.40.0/envoy

.DEFAULT_GOAL := help
.PHONY: $(shell sed -n 's/^\([a-z0-9-]*\):.*/\1/p' Makefile)

help:
	@awk -F ':.*## ' '/^##@ / { print "\n" substr($$0, 5) } /^[a-z0-9%-]+:.*## / { printf "  %-16s %s\n", $$1, $$2 }' Makefile

##@ Try it

demo: envoy ## Run a two-zone mesh through a series of failures (KEEP=1 leaves it running)
	$(BUILD_DEMO)
	@$(BIN)/demo $(if $(filter-out 0,$(KEEP)),--keep)

k8s-demo: envoy ## Move a service from a VM to Kubernetes (as root, or CONTEXT=name ADDRESS=ip)
ifdef CONTEXT
	$(if $(ADDRESS),,$(error CONTEXT requires ADDRESS, at which pods reach this machine))
	@command -v helm >/dev/null || { echo '$@: requires helm' >&2; exit 1; }
	@kubectl --context $(CONTEXT) get nodes >/dev/null
else
	@scripts/cluster setup
endif
	$(BUILD_DEMO)
	@$(BIN)/demo --kubernetes $(CONTEXT) $(ADDRESS)

install: ## Install higuma and Envoy (PREFIX, DESTDIR)
	@scripts/install

uninstall: ## Remove the installed files
	@scripts/install --uninstall

lab-up: envoy ## Start a two-zone mesh in Docker Compose
	@scripts/setup-docker
	$(BUILD_DEMO)
	@scripts/lab up

lab-demo: envoy ## Run the demo in a temporary Compose project (as root)
	@[ "$$(id -u)" -eq 0 ] || { echo '$@: requires root' >&2; exit 1; }
	@scripts/setup-docker
	$(BUILD_DEMO)
	@$(BIN)/demo --compose

lab-down: ## Remove the Compose lab's containers, networks and volumes
	@scripts/lab down

##@ Develop

envoy:
	@scripts/setup

setup: envoy ## Check the required tools, and download Envoy and the test runner
	@scripts/setup-nextest

build: setup ## Build all binaries and tests, with Clippy's warnings
	cargo build $(SELECT)

build-with-tools: setup
	@$(STEP) build scripts/with-test-tools cargo build $(SELECT)

check: build-with-tools ## Run the quick tests, or all whose name contains TEST
	@scripts/summarize scripts/run-tests $(if $(TEST),default $(TEST),quick)

e2e: build-with-tools ## Run end-to-end tests (TEST=name)
	@scripts/summarize $(if $(findstring long,$(TEST)),$(RUN_LONG),scripts/run-tests default) $(E2E) $(TEST)

lint: lint-format lint-code ## Check formatting, Clippy and rustdoc

lint-format:
	@$(STEP) fmt cargo fmt --all --check

lint-code: build
	@$(STEP) lint scripts/lint $(SELECT)

fix: ## Format the code and apply Clippy's fixes
	cargo clippy $(SELECT) --fix --allow-dirty --allow-staged
	cargo fmt --all

generate: setup ## Regenerate the resource reference, the JSON Schemas and the CRDs from the types
	UPDATE_GOLDEN=1 scripts/run-tests default generated_files_are_current

test: build-with-tools ## Run everything that CI runs
	@$(RUN_ALL) --assume-old=build lint doctest nextest

doctest: build
	@$(STEP) doctest cargo test --workspace --doc --locked --quiet --no-fail-fast

nextest: build
	@$(STEP) test scripts/run-tests default

clean: ## Remove build output and downloaded tools
	cargo clean
	rm -rf .tools

##@ Slow tests (most need root)

POSTGRES = $(shell apt-cache depends postgresql | sed -n 's/.*Depends: postgresql-\([0-9]*\)$$/postgres=postgresql-\1 psql=postgresql-client-\1/p')
LONG := lint-workflows simulate hostile e2e-long kubernetes recipes chaos-all mutants rolling-upgrade

test-long: ## Run the nightly suites (ONLY="chaos-all mutants" selects some)
	$(if $(filter-out $(LONG),$(ONLY)),$(error unknown suite in ONLY; choose from: $(LONG)))
	@$(RUN_ALL) $(or $(ONLY),$(LONG))

e2e-long: build ## Run the slow end-to-end tests, including the Compose lab
	-@scripts/setup-docker
	-@scripts/setup-workloads --all >/dev/null
	@PATH=$$(scripts/unpack $(POSTGRES)) $(STEP) $@ $(RUN_LONG) $(E2E) -- long:: --skip upgrade:: --skip kubernetes::

kubernetes: build ## Inject failures into a mesh on Kubernetes
	-@scripts/setup-receivers
	-@scripts/cluster setup
	-@scripts/setup-workloads --all >/dev/null
	@$(STEP) $@ $(RUN_LONG) $(E2E) -- kubernetes::long::

rolling-upgrade: build ## Upgrade a mesh under load from an earlier commit (OLD=commit)
	@old=$$(scripts/build-commit $(OLD)) && HIGUMA_OLD=$$old $(STEP) $@ $(RUN_LONG) $(E2E) -- upgrade::

recipes: build ## Run the commands in docs/operations on systemd machines
	@$(STEP) $@ deploy/systemd/tests/recipes

simulate: build ## Run the deterministic simulation (SEEDS=70 FROM=31; `make test` runs 1 to 30)
	@$(STEP) $@ $(BIN)/simulate --seeds $(or $(SEEDS),70) --from $(or $(FROM),31)

hostile: build ## Attack the quotas and capabilities with generated documents (MINUTES=60 SEED=1)
	@HIGUMA_SEED=$(or $(SEED),1) $(STEP) $@ $(RUN_LONG) --filterset 'binary(hostile)' -- long::

chaos-tools: build
	@scripts/setup-chaos

chaos: chaos-tools ## Run one chaos test (TEST=register NEMESIS=mixed TIME=30s SEED=7)
	$(BIN)/higuma-chaos run --test $(or $(TEST),register) --nemesis $(or $(NEMESIS),mixed) \
		--time $(or $(TIME),30s) $(if $(SEED),--seed $(SEED)) --database $(or $(DATABASE),processes)

chaos-all: chaos-tools ## Run every chaos test once
	@$(STEP) $@ $(BIN)/higuma-chaos suite all

chaos-soak: chaos-tools ## Run every chaos test under every nemesis, for about 90 minutes (TIME, SEED)
	$(BIN)/higuma-chaos suite soak --time $(or $(TIME),30s) --seed $(or $(SEED),1)

mutants: chaos-tools ## Check that the simulation and the chaos tests catch deliberate defects
	@$(STEP) simulation-mutants $(BIN)/simulate --mutants
	@$(STEP) chaos-mutants $(BIN)/higuma-chaos mutants

TORTURE = PROPTEST_RNG_SEED=$(SEED) HIGUMA_SEED=$(SEED) scripts/run-tests long

torture: SEED := $(shell shuf -i 1-999999 -n 1)
torture: chaos-tools ## Run the crash and power-loss tests for about an hour (SEED)
	PROPTEST_CASES=20000 $(TORTURE) survive_crashes
	PROPTEST_CASES=300 $(TORTURE) machine::tests history::tests snapshot::backup
	PROPTEST_CASES=60 $(TORTURE) sigkill
	HIGUMA_POWER_CUTS=60 $(TORTURE) power_cut
	$(BIN)/higuma-chaos suite torture --seed $(SEED)
	HIGUMA_TORTURE=1 $(TORTURE) mesh_is_transparent_to_applications
	MINUTES=10 $(RUN_LONG) $(E2E) changes::

fuzz: ## Fuzz the network-facing parsers with nightly Rust (TARGET=dns TIME=60)
	scripts/fuzz "$(TARGET)" $(or $(TIME),60)

##@ Release

PEERS_store := etcd=etcd-server
PEERS_dns := unbound=unbound dnsperf=dnsperf
PEERS_traffic := wrk=wrk

bench-%: envoy ## Run a benchmark: store, xds, kds, lab, operations, dns, traffic, transparent, kubernetes, isolation or migration (RECORD=1 ARGS=--help)
	@scripts/setup-chaos
	@$(if $(filter kubernetes,$*),scripts/cluster setup)
	cargo build --release $(PRODUCT) --package higuma-bench --bin higuma-bench
	$(if $(filter operations,$*),cargo build --release --locked --package higuma-store --example log_append)
	PATH=$$(scripts/unpack $(PEERS_$*)) $(TARGET_DIR)/release/higuma-bench $* $(ARGS)

package: envoy ## Build Debian packages in target/package
	cargo build --release $(PRODUCT)
	@scripts/package

audit: ## Check the dependencies' licenses and security advisories
	scripts/audit

lint-workflows: ## Check the GitHub workflows with actionlint
	@scripts/setup-actionlint
	@PATH="$$PATH:$(CURDIR)/.tools/actionlint/bin" $(STEP) $@ actionlint
