# The commands of the repository; `make` alone lists them. Every target that compiles first makes sure
# that the machine has what the build needs (scripts/deps.sh: quick, and silent, when it has), and uses
# the settings of scripts/env.sh.

SHELL := /bin/sh
.DEFAULT_GOAL := help

# torc builds only on Linux. Elsewhere, only the targets that use Docker work.
SYSTEM := $(if $(filter Windows_NT,$(OS)),Windows,$(shell uname -s | sed -E 's/^Darwin/macOS/; s/.*_NT-.*/Windows/'))
ifneq ($(SYSTEM),Linux)
ifneq ($(filter-out help image up down,$(MAKECMDGOALS)),)
$(error torc builds only on Linux, and this is $(SYSTEM). With Docker, `make up` starts a cluster on port 8080. \
  $(if $(filter Windows,$(SYSTEM)),Run it in WSL 2,For the other commands use a virtual machine with Debian 12))
endif
endif

# Nodes of `make demo`, and further arguments of `torc demo`.
NODES ?= 3
DEMO_ARGS ?=
# Where `make install` puts the binary (in bin), man pages and completions (in share).
PREFIX ?= $(HOME)/.local
# What `make up` starts: core (three nodes behind Nginx) or full (also all side services). Without it: what runs
# already, else core.
PROFILE ?=
# Arguments of `cargo nextest run`, for example TEST_ARGS="-p torc-ring".
TEST_ARGS ?= --workspace
# How long, or how many executions, `make fuzz` spends on each target.
FUZZ_SECONDS ?=
FUZZ_RUNS ?=
export FUZZ_SECONDS FUZZ_RUNS
# For how long `make chaos` injects faults, and the seed that decides which (without one, a new one).
CHAOS_SECONDS ?= 120
CHAOS_SEED ?= $(shell date +%s)
# For how long `make soak` watches a cluster under load.
SOAK_SECONDS ?= 86400

# The cargo command of checks and tests.
CARGO ?= cargo

# In CI the lock file is an input: a build that would change it fails.
LOCKED := $(if $(CI),--locked)
ENV := . scripts/env.sh &&
PHASE := $(ENV) scripts/phase.sh
RELEASE = scripts/release.sh $(LOCKED) -p torc
# Selecting a test makes cargo enable the same features as for `make test`, which then reuses everything.
LIGHT := --workspace --bin torc --test cli
NAMED = CARGO="$(CARGO)" scripts/test-named.sh
LINT_LEVEL = $$(scripts/lint-level.sh)
LINK = $(ENV) mkdir -p target/bin && ln -sf "$$(realpath "$$CARGO_TARGET_DIR")/$(1)" target/bin/torc
PARTS := fmt-check length purity script-lint workflow-lint deny clippy fuzz-check doc-check

.PHONY: help deps services build light install demo-build demo image up down check test test-system test-long test-long-in-docker mutant-seeds reference lint $(PARTS) fmt doc mdbook book bench fuzz upgrade-test chaos soak clean

help: ## list these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

deps: ## install missing build dependencies (uses sudo only if any are missing)
	@scripts/deps.sh

services: ## install the side services that tests start (Redis, RabbitMQ, Nginx, Prometheus, a browser)
	@scripts/services.sh

build: deps ## build an optimized `torc` binary
	$(ENV) $(RELEASE)
	@$(ENV) echo "built $$CARGO_TARGET_DIR/release/torc"

install: build ## install torc, its man pages and completions under PREFIX (~/.local)
	@$(ENV) scripts/install.sh "$$CARGO_TARGET_DIR/release/torc" "$(PREFIX)"

include scripts/packaging/release.mk

light: deps ## build the lightly optimized binary of the tests, as target/bin/torc
	@$(ENV) $(CARGO) build $(LOCKED) $(LIGHT)
	@$(call LINK,debug/torc)

# Cargo gives both builds the same path, so this one moves aside.
demo-build: deps
	@$(ENV) $(CARGO) build $(LOCKED) --config .cargo/demo.toml --no-default-features $(LIGHT) && cd "$$CARGO_TARGET_DIR" && \
	  mkdir -p demo && ln -f debug/torc demo/torc && rm debug/torc

demo: demo-build ## start a local cluster (NODES=3, DEMO_ARGS=...); Ctrl-C stops it
	@$(call LINK,demo/torc)
	@$(ENV) exec target/bin/torc demo --nodes $(NODES) $(DEMO_ARGS)

# Docker's older builder also runs the stage `prebuilt`, which needs docker/build/torc to exist.
image: ## compile torc into a container image (IMAGE=torc:local)
	@mkdir -p docker/build && touch docker/build/torc
	docker build -f docker/Dockerfile -t "$(or $(IMAGE),torc:local)" \
	  --build-arg BUILD_COMMIT="$${BUILD_COMMIT:-$$(git --git-dir=.git rev-parse HEAD 2>/dev/null)}" .

up: ## start the Compose stack and wait until it is healthy (PROFILE=core or full; SECURE=1 for tokens and TLS; RESP=1 for Redis clients)
	@docker/up.sh $(PROFILE)

down: ## stop the Compose stack (DATA=1 also deletes its data)
	@docker/down.sh $(if $(DATA),--data)

check: deps ## run the quick checks: format, clippy, unit tests, transcripts, a short simulation
	@$(ENV) scripts/test.sh check $(LOCKED) $(TEST_ARGS)

test: deps services ## run lint, the tests in one process, and one test of each real component
	@$(ENV) scripts/test.sh quick $(LOCKED) $(TEST_ARGS)

test-system: deps services mdbook ## run the other short tests with processes, the manual's commands and the mutants
	@$(ENV) scripts/test.sh system $(LOCKED) $(TEST_ARGS)

test-long: deps mdbook ## run all tests in their long form, with new seeds (takes hours; PART=... selects from .config/long-parts.txt)
	@TORC_LONG=1 scripts/services.sh
	@$(ENV) scripts/test.sh long $(LOCKED) $(TEST_ARGS)

# The tests of images put their binary into Debian 12, so it must be built there. The container shares its paths and
# loopback with the Docker engine.
test-long-in-docker: ## run test-long in a privileged Debian 12 container, for the parts with images on another Linux
	docker run --rm --init --privileged --network host --cgroupns host \
	  -v /var/run/docker.sock:/var/run/docker.sock -v /usr/bin/docker:/usr/bin/docker:ro \
	  -v /usr/libexec/docker:/usr/libexec/docker:ro -v /tmp:/tmp -v "$(CURDIR):$(CURDIR)" -w "$(CURDIR)" \
	  -e CI -e CARGO_INCREMENTAL=0 -e TORC_CACHE_DIR=/tmp/torc-cache -e PART="$(PART)" \
	  "$$(grep -oP '^FROM \Krust:[0-9.]+' docker/Dockerfile)-bookworm" \
	  sh -c 'git config --global safe.directory "$$PWD" && make test-long'

mutant-seeds: deps ## regenerate the table of seeds that expose the simulator's mutants
	@UPDATE_MUTANT_SEEDS=1 $(NAMED) sim every_deliberate_bug

reference: deps ## regenerate docs/reference from the code, and the diagrams from their sources
	@UPDATE_REFERENCE=1 $(NAMED) ops manual::reference
	@UPDATE_REFERENCE=1 $(NAMED) ops manual::diagrams

lint: deps $(PARTS) ## check formatting, function sizes, core purity, scripts, licences and advisories, clippy, docs

# The parts of lint in this order, also under `make -j`: what is quick to fail comes first.
.NOTPARALLEL:

fmt-check:
	@$(PHASE) "lint: format" cargo fmt --all -- --check

length:
	@$(PHASE) "lint: file and function length" scripts/check-length.py

purity: deps
	@$(PHASE) "lint: module layers" scripts/check-layers.py
	@$(PHASE) "lint: purity of the core" scripts/check-purity.sh

script-lint: deps
	@$(PHASE) "lint: Python and shell" scripts/lint-scripts.sh

deny: deps
	@$(PHASE) "lint: licences, sources, advisories" scripts/deny.sh

clippy: deps
	@$(PHASE) "lint: clippy" $(CARGO) clippy $(LOCKED) --workspace --all-targets -- $(LINT_LEVEL)

# The same command as above, so that cargo only lists what it has checked.
fuzz-check: deps
	@$(ENV) $(CARGO) clippy $(LOCKED) --quiet --workspace --all-targets --message-format json -- $(LINT_LEVEL) | \
	  scripts/phase.sh "lint: the fuzz crate compiles" scripts/check-fuzz.py

doc-check: deps
	@$(PHASE) "lint: documentation" env RUSTDOCFLAGS="$(LINT_LEVEL)" $(CARGO) doc $(LOCKED) --no-deps --workspace

fmt: ## format the code
	@$(ENV) cargo fmt --all

doc: deps ## build the API documentation
	@$(ENV) RUSTDOCFLAGS="$(LINT_LEVEL)" $(CARGO) doc $(LOCKED) --no-deps --workspace && \
	  echo "open $$CARGO_TARGET_DIR/doc/torc_protocol/index.html"

mdbook:
	@scripts/mdbook.sh --version >/dev/null

book: ## build the manual as a searchable site in target/book, and check its links
	@scripts/book.py target/book && echo "open target/book/index.html"

bench: deps ## run the benchmarks (SIZE=large adds the slow rows; BENCH_ARGS=--etcd; docs/guides/benchmarking.md)
	@$(ENV) scripts/release.sh -p torc
	@mkdir -p target && ln -sf bench.json target/bench-scale.json
	@$(ENV) scripts/bench/scale.py "$$CARGO_TARGET_DIR/release/torc" --size $(or $(SIZE),small) \
	  --json target/bench.json $(BENCH_ARGS)

fuzz: deps ## fuzz all parsers of external input (FUZZ_SECONDS=... or FUZZ_RUNS=...)
	@$(ENV) scripts/fuzz.sh

upgrade-test: deps ## test a rolling upgrade from each release under load (RELEASES="0.1.0 0.2.0 0.3.0 0.4.0 0.5.0")
	@CARGO="$(CARGO)" scripts/upgrade-test.sh $(LOCKED)

chaos: light ## inject random faults into a cluster under load (CHAOS_SECONDS=120, CHAOS_SEED=...)
	@CHAOS_SECONDS=$(CHAOS_SECONDS) $(if $(CHAOS_SEED),CHAOS_SEED=$(CHAOS_SEED)) $(NAMED) faults chaos::

soak: light ## check a cluster under steady load for resource leaks (SOAK_SECONDS=86400)
	@SOAK_SECONDS=$(SOAK_SECONDS) $(NAMED) cluster soak::

clean: ## remove build output; compiled RocksDB objects stay in the compiler cache
	@$(ENV) cargo clean && echo "kept $$CCACHE_DIR and $$TORC_CACHE_DIR/tools; remove $$TORC_CACHE_DIR to start from nothing"
