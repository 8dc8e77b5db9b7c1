# Development commands. `make help` lists them, and `make` alone installs mökv in a local Kubernetes cluster.

.DEFAULT_GOAL := quickstart
.PHONY: help check fix reference binary verify nightly test lint lint-variants lint-scripts docs oldest-rust deny past-model sim soak mutants \
	faults root-faults network interop previous upgrade fuzz compat readme openapi redis-clients etcd-clients etcd-agreement console \
	example bench compare compare-all loads failover hostile memory gray stability histories endurance figures

# Number of seeds for `make sim`. Set SEED to replay a single seed instead.
SEEDS ?= 500
SEED ?=
# Duration of `make soak`.
MINUTES ?= 480
# More arguments for the scripts of `make gray`, `make stability`, `make histories`, `make endurance` and `make loads`, such as --help.
ARGS ?=

# The commit from which `make upgrade` upgrades, unless OLD names a binary.
PREVIOUS ?= fd0b142b

# The oldest supported Rust, as Cargo.toml states it.
OLDEST_RUST := $(shell sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
# `make etcd-clients` tests clients in four languages. An empty value leaves only etcdctl and Python.
ETCD_CLIENTS ?= all
# The checks of `make deny`. `advisories` downloads the RustSec database.
DENY ?= advisories bans licenses sources

# The directory in which cargo puts its binaries. CARGO_TARGET_DIR and cargo's configuration can move it.
built = $(shell cargo metadata --format-version 1 --no-deps | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')

# Builds with the features of `cargo test --workspace`, so that cargo reuses what the tests have compiled. Building an
# example enables the development dependencies.
build_like_tests = cargo build --workspace --locked --example embedded

# Compiles our crates with their deliberate bugs. Unlike RUSTFLAGS, a wrapper leaves the dependencies as they are.
with_mutants = RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/tests/mutants/rustc

# Fails with an installation hint if a tool is missing.
need = @command -v $(1) >/dev/null || { echo "$(1) is missing: $(2)" >&2; exit 1; }

# Builds an optimised mokv, and mokv-check beside it.
build_with_checker = cargo build --locked --release --bin mokv --bin mokv-check --workspace

old_binary = tests/upgrade/old-binary $(PREVIOUS)
old = $(or $(OLD),"$$($(old_binary))")

# The binary that the figures are measured with. It is built like that of a release.
guided = target/guided/mokv

compare = tests/compare/compare.py $(guided) --write docs/benchmarks.md
histories = tests/compare/histories.py $(built)/release/mokv $(ARGS)

##@ Editing

help: ## Show this list
	@grep -hE '^([a-z-]+:.*##|##@)' $(MAKEFILE_LIST) | sed 's/^\([a-z-]*\):.*## /  \1\t/; s/^##@ \(.*\)/\1:/' | expand -t 20

check: lint ## Check an edit in a few minutes: formatting, lints, unit tests and 20 seeds
	cargo test --workspace --lib --bins --locked --quiet
	$(MAKE) sim SEEDS=20

fix: ## Format the code and apply automatic lint fixes
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	tests/lint/run --fix

reference: ## Generate docs/commands.md from the definitions of the commands
	UPDATE_REFERENCE=1 cargo test --workspace --locked --bin mokv reference_of_the_commands

binary: ## Build target/debug/mokv, the binary that the tests run
	$(build_like_tests) --bin mokv

##@ Checks

verify: lint lint-scripts test docs chart ## Check formatting, lints, tests, docs and chart

nightly: lint-variants context openapi compat ## Run the checks that CI runs only at night and before a release

test: ## Run the Rust tests
	cargo test --workspace --locked

lint: ## Check Rust formatting and lints, treating warnings as errors
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked -- -D warnings
	tests/lint/features

lint-variants: ## Lint the code that other builds leave out: the mutants, the build without Lua, and the fuzz targets
	$(with_mutants) cargo check --locked --workspace --all-targets
	cargo clippy --locked --no-default-features -- -D warnings
	fuzz/check

lint-scripts: ## Lint Python, JavaScript, shell, Go and the workflows (needs python3, npm, shellcheck and go; downloads the linters)
	tests/lint/run

# `--examples` enables the same features as `make lint`, so cargo does not check the dependencies a second time.
docs: ## Build the API documentation, treating warnings as errors
	RUSTDOCFLAGS="-D warnings --cfg tokio_unstable" cargo doc --workspace --lib --bin mokv --examples --no-deps --locked

oldest-rust: ## Check that the code compiles with the oldest supported Rust (installs it with rustup)
	rustup toolchain install --profile minimal $(OLDEST_RUST)
	cargo +$(OLDEST_RUST) build --workspace --locked

deny: ## Check the dependencies against deny.toml and for known vulnerabilities
	$(call need,cargo-deny,cargo install --locked cargo-deny)
	cargo deny --workspace --locked check $(DENY)

##@ Simulation and faults

past-model: ## Check undo, restore and pull against a model on SEEDS=500 seeds, or repeat one with SEED=7
	MOKV_MODEL_SEEDS=$(SEEDS) MOKV_MODEL_SEED=$(SEED) cargo test --locked -p mokv --test processes past_model -- --nocapture

sim: ## Run the simulator on SEEDS=500 seeds, or replay one with SEED=7 and print its events
	$(build_like_tests) --bin mokv-sim
	$(built)/debug/mokv-sim $(if $(SEED),replay $(SEED),run --seeds $(SEEDS))

soak: ## Run the simulator for MINUTES=480, starting at a seed derived from today's date
	cargo run --locked --profile simulation -p mokv-sim -- run --keep-going --first $$(date +%Y%m%d000000) --seeds 1000000000 --minutes $(MINUTES)

mutants: ## Inject deliberate bugs and show which test catches each one, or how many seeds it takes
	$(with_mutants) cargo test --locked --workspace --lib --test sim planted
	$(with_mutants) cargo run --locked --profile simulation -p mokv-sim -- mutants --seeds 3000

faults: ## Inject faults into real processes, disks, networks and clocks (needs root; run tests/faults/install first)
	cargo test --workspace --test processes --locked -- --include-ignored faults::

root-faults: ## Run only the fault tests that need root, which `make test` leaves out
	RUST_TEST_THREADS=2 cargo test --workspace --test processes --locked -- --ignored faults::

network: binary ## Test host names, IPv6 and changing certificates on real clusters (needs Linux, python3, iproute2, openssl and faketime)
	tests/network/real_network.py $(built)/debug/mokv

gray: $(guided) ## Measure how long half-broken machines and links stop mökv and etcd (needs root; ARGS=leader-paused runs one fault)
	tests/compare/gray.py $(guided) $(ARGS)

stability: ## Check that busy cores, slow disks and a slow network cause no election, and measure idle CPU use (needs root)
	$(build_with_checker)
	tests/compare/stability.py $(built)/release/mokv $(ARGS)

histories: ## Check linearizability under the faults of `make gray`, with and without read leases (needs root; OLD=path adds upgrades)
	$(build_with_checker)
	$(histories)
	$(histories) --read-lease 200ms
	$(if $(OLD),$(histories) --old $(OLD))
	$(if $(OLD),$(histories) --old $(OLD) --read-lease 200ms)

endurance: $(guided) ## Run six nodes for an hour with every feature on, clients of every API and a fault every 20 s (needs root)
	tests/endurance/run $(guided) $(ARGS)

interop: ## Test gossip against HashiCorp Serf (apt-get install serf)
	cargo test --workspace --test serf --locked interop::

previous: ## Build the commit PREVIOUS from the git history into the cache, and print the binary's path
	@$(old_binary)

upgrade: binary $(if $(OLD),,previous) ## Test a rolling upgrade under load from the commit PREVIOUS, or from OLD=path/to/mokv
	tests/upgrade/play.py $(old) $(built)/debug/mokv
	tests/upgrade/etcd_flags.py $(old) $(built)/debug/mokv

fuzz: ## Fuzz each parser for SECONDS_EACH=600 (needs cargo-fuzz and a C++ compiler)
	fuzz/run $(or $(SECONDS_EACH),600)

##@ Clients and documented commands

compat: binary ## Test Python and Go clients of the original API against a real cluster (needs python3 and go; downloads gRPC)
	tests/compat/run $(built)/debug/mokv

readme: binary ## Run the shell blocks of README.md and docs/recipes.md, and the file of docs/settings.md, on real clusters (needs Linux, python3 and iproute2)
	tests/readme/blocks $(built)/debug/mokv
	tests/readme/production_settings.py $(built)/debug/mokv

openapi: binary ## Test a node against its OpenAPI description (needs python3; downloads schemathesis)
	tests/openapi/run $(built)/debug/mokv

redis-clients: binary ## Test Redis clients in three languages, and compare replies with Redis (needs redis-server, haproxy, python3, go and npm)
	tests/redis/run $(built)/debug/mokv

etcd-clients: binary ## Test etcdctl and etcd's clients, and replacing etcd (apt-get install etcd-client; some need go, npm or mvn)
	tests/etcd/run $(built)/debug/mokv $(ETCD_CLIENTS)
	tests/etcd/swap $(built)/debug/mokv
	tests/etcd/runbooks $(built)/debug/mokv

etcd-agreement: ## Send random requests to mökv and a real etcd, and compare the responses (apt-get install etcd-server etcd-client)
	cargo test --workspace --test processes --locked -- --ignored etcd::

console: binary ## Test the web console in a browser against real clusters (apt-get install nodejs npm chromium)
	tests/console/run $(built)/debug/mokv

example: binary ## Run the example that embeds a node, and check that it keeps its data
	tests/install/run example $(built)/debug/examples/embedded

##@ Benchmarks

bench: ## Run the benchmarks
	cargo bench --workspace

compare: $(guided) ## Compare mökv with the other stores that are installed, and update docs/benchmarks.md (OLD=path also prints another mökv)
	tests/compare/peers.py $(guided) --write docs/benchmarks.md
	$(compare) $(if $(OLD),--beside $(OLD))

compare-all: compare ## Also measure five nodes, delays of 1 and 5 ms (needs root), read leases and 10 million pairs
	$(compare) --seconds 1 --nodes 5 --only '^(Put|Range)/64'
	$(compare) --seconds 1 --delay 1 --only '^(Put|Range)(, follower)?/'
	$(compare) --seconds 1 --delay 5 --only '^(Put|Range)(, follower)?/'
	$(compare) --seconds 1 --read-lease 20ms --only '^Range/(1|64)$$'
	$(compare) --seconds 1 --read-lease 20ms --delay 5 --only '^Range/(1|64)$$'
	tests/compare/growth.py $(guided) --write docs/benchmarks.md

loads: $(guided) ## Run the loads of Kubernetes, registries and locks on mökv and etcd, and update their plot (needs root, go and etcd)
	tests/compare/etcd_loads.py $(guided) --plot docs/images/loads.svg $(ARGS)

failover: $(guided) ## Compare the time without writes and the lost writes of Redis with Sentinel and mökv, and update docs/redis.md (needs root)
	$(call need,redis-server,apt-get install redis-server)
	cargo build --locked --profile production -p mokv-check
	cp $(built)/production/mokv-check $(dir $(guided))
	$$(tests/venv failover redis==8.2.1)/bin/python tests/compare/lost_writes.py $(guided) --write docs/redis.md

hostile: $(guided) ## Send expensive requests to mökv and etcd beside a well-behaved client, and update docs/fault-benchmarks.md
	tests/compare/hostile.py $(guided) --write docs/fault-benchmarks.md
	tests/compare/hostile.py $(guided) --no-etcd --nearly-full

memory: $(guided) ## Check that nodes stay within their memory budget where they need more than their data takes, and update docs/fault-benchmarks.md
	tests/compare/memory.py $(guided) --write docs/fault-benchmarks.md

figures: compare-all loads hostile memory failover ## Measure all tables and plots of docs/performance.md on one build (needs root; takes 2 hours)
	$(MAKE) gray ARGS='--write docs/fault-benchmarks.md --plot docs/images/faults.svg'
	for run in 1 2 3 4 5; do tests/compare/failover $(guided) || exit; done

$(guided): Cargo.toml Cargo.lock deploy/compile deploy/train $(shell find crates -type f -not -path '*/tests/*')
	mkdir -p $(@D)
	sh deploy/compile --guided "$(host)" $@

include deploy/targets.mk
