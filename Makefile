# Every command of the project. Each cargo call uses exactly `--workspace --all-targets --locked`:
# a narrower selection resolves other features and builds the dependencies again.

SELECT := --workspace --all-targets --locked
STEP := scripts/step

export HIGUMA_ENVOY ?= $(CURDIR)/.tools/envoy-1.40.0/envoy

.DEFAULT_GOAL := help
.PHONY: help setup build demo lab-up lab-demo lab-down package recipes rolling-upgrade chaos chaos-soak torture mutants simulate test test-long lint fix audit fuzz clean

help: ## Show this list
	@awk -F ':.*## ' '/^[%a-z-]+:.*## / { printf "  make %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## Check the tools, install Envoy below .tools/
	@scripts/setup

build: setup ## Build everything (debug)
	cargo build $(SELECT)

.PHONY: install uninstall
install: ## Install higuma and Envoy: PREFIX=~/.local (/usr/local for root), DESTDIR, HIGUMA=BINARY
	@scripts/install

uninstall: ## Remove the files that `make install` installed
	@scripts/install --uninstall

BUILD_DEMO := cargo build --locked -p higuma-cli -p higuma-e2e --bin higuma --bin demo
DEMO := $${CARGO_TARGET_DIR:-target}/debug/demo

demo: setup ## Tour a two-zone mesh with real Envoys and failures (KEEP=1 leaves it running)
	$(BUILD_DEMO)
	@$(DEMO) $(if $(filter-out 0,$(KEEP)),--keep)

lab-up: setup ## Start a two-zone mesh in Docker Compose
	$(BUILD_DEMO)
	@scripts/lab up

lab-demo: setup ## Run the demo in a temporary Compose project (as root)
	$(BUILD_DEMO)
	@scripts/setup-docker
	@$(DEMO) --compose

lab-down: ## Remove the Compose lab's containers, networks and volumes
	@scripts/lab down

package: setup ## Debian packages of a release build, with systemd units, in target/package
	cargo build --release --locked --package higuma-cli --bin higuma
	@scripts/package

recipes: build ## Test the commands in docs/operations on systemd containers (as root)
	deploy/systemd/tests/recipes

rolling-upgrade: build ## Upgrade a whole mesh from an older commit to this one, and no request fails: OLD=COMMIT
	scripts/rolling-upgrade $(OLD)

CHAOS := $${CARGO_TARGET_DIR:-target}/debug/higuma-chaos

SIMULATE := $${CARGO_TARGET_DIR:-target}/debug/simulate

chaos: build ## Break it and judge what clients saw: TEST=register NEMESIS=mixed TIME=30s SEED=7 (as root)
	@scripts/setup-chaos
	$(CHAOS) run --test $(or $(TEST),register) --nemesis $(or $(NEMESIS),mixed) --time $(or $(TIME),30s) $(if $(SEED),--seed $(SEED)) --database $(or $(DATABASE),processes)

chaos-soak: build ## Every chaos test under every nemesis, some ninety minutes: TIME=30s SEED=1 (as root)
	@scripts/setup-chaos
	$(CHAOS) suite soak --time $(or $(TIME),30s) --seed $(or $(SEED),1)

TORTURE = PROPTEST_RNG_SEED=$(SEED) HIGUMA_SEED=$(SEED) cargo nextest run --workspace --all-targets --locked --profile torture --ignore-default-filter -E

torture: SEED := $(shell shuf -i 1-999999 -n 1)
torture: build ## Run the crash and power-loss tests at length, for about an hour: SEED=1 (as root)
	@scripts/setup-chaos
	PROPTEST_CASES=20000 $(TORTURE) 'package(higuma-store) & test(survive_crashes)'
	PROPTEST_CASES=300 $(TORTURE) 'package(higuma-store) & test(/machine::tests|history::tests|snapshot::backup/)'
	PROPTEST_CASES=60 $(TORTURE) 'test(nothing_acknowledged_is_lost_to_sigkill)'
	HIGUMA_POWER_CUTS=60 $(TORTURE) 'package(higuma-e2e) & test(power_cut)'
	$(CHAOS) suite torture --seed $(SEED)
	$(TORTURE) 'test(mesh_is_transparent_to_applications)'
	MINUTES=10 $(TORTURE) 'package(higuma-e2e) & test(changes::)'

mutants: build ## Show that the chaos tests find deliberate defects (as root)
	@scripts/setup-chaos
	$(CHAOS) mutants

simulate: build ## Run a mesh on simulated time, network and disks, once for each seed: SEEDS=100 FROM=1
	$(SIMULATE) --seeds $(or $(SEEDS),100) --from $(or $(FROM),1)

fuzz: ## Look for bytes that break a parser, with a nightly toolchain: TARGET=dns TIME=60 (seconds)
	scripts/fuzz "$(TARGET)" $(or $(TIME),60)

# Selecting packages keeps test-only features out of the measured binary.
bench-%: setup ## Run a benchmark (store, xds, kds, lab, operations); see docs/benchmarks.md: RECORD=1 ARGS=--help
	cargo build --release --locked --package higuma-cli --bin higuma --package higuma-bench --bin higuma-bench
	$(if $(filter operations,$*),cargo build --release --locked --package higuma-store --example log_append)
	$${CARGO_TARGET_DIR:-target}/release/higuma-bench $* $(if $(filter store,$*),--etcd "$$(scripts/setup-etcd)") $(ARGS)

test: ## All that must be green before a change goes in (read-only)
	@$(STEP) setup scripts/setup
	@$(MAKE) --no-print-directory lint
	@$(STEP) build cargo build $(SELECT)
	@$(STEP) test scripts/run-tests
	@$(STEP) simulate "$(or $(CARGO_TARGET_DIR),target)/debug/simulate" --seeds 30
	@$(STEP) doctest cargo test --workspace --doc --locked --quiet
	@$(STEP) changes scripts/changes
	@$(STEP) mtls scripts/mtls
	@$(STEP) chaos $(CHAOS) suite smoke

LONG := simulate replicas recipes compose chaos mutants upgrade
long-simulate := $(SIMULATE) --seeds 70 --from 31
long-replicas := scripts/replicas
long-recipes := deploy/systemd/tests/recipes
long-compose := sh -c 'scripts/setup-docker; cargo test --workspace --locked --test e2e -- --test-threads 1 compose'
long-chaos := $(CHAOS) suite all
long-mutants := $(CHAOS) mutants
long-upgrade := scripts/rolling-upgrade

test-long: build ## Slow suites, for nightly runs and releases: ONLY="replicas chaos" selects some
	@scripts/setup-chaos
	$(if $(filter-out $(LONG),$(ONLY)),$(error unknown suite in ONLY; choose from: $(LONG)))
	@failed=; $(foreach suite,$(or $(ONLY),$(LONG)),$(STEP) $(suite) $(long-$(suite)) || failed="$$failed $(suite)";) \
	[ -z "$$failed" ] || { echo "test-long: FAILED:$$failed" >&2; exit 1; }

lint: ## Format, clippy and rustdoc, warnings are errors
	@$(STEP) fmt cargo fmt --all --check
	@$(STEP) clippy cargo clippy $(SELECT) -- -D warnings
	@$(STEP) doc env RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --locked

fix: ## Format, and apply what clippy can repair by itself
	cargo fmt --all
	cargo clippy $(SELECT) --fix --allow-dirty --allow-staged

audit: ## Licences and known vulnerabilities of the dependencies
	scripts/audit

clean: ## Remove build output and installed tools (a lab's data stays: `higuma lab down`)
	cargo clean
	rm -rf .tools
