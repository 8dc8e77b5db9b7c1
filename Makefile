# Development commands. `make verify` checks that a change is ready to commit, without modifying files.

.PHONY: help verify test lint lint-scripts docs reference fix compat readme openapi redis-clients etcd-clients sim soak mutants faults interop upgrade bench compare compare-all failover hostile fuzz console \
	kind docker-build kind-load deploy redeploy undeploy logs status smoke chart monitoring container pods context compose \
	oldest-rust deny try-install try-package try-embedding release tag-matches release-files release-chart checksums \
	docker-push docker-manifest

# Number of seeds for `make sim`. Set SEED to replay a single seed instead.
SEEDS ?= 500
SEED ?=
# Duration of `make soak`.
MINUTES ?= 480

# The product's version and the oldest supported Rust, as Cargo.toml states them.
VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
OLDEST_RUST := $(shell sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
# What `make release` builds for: a Rust target, or amd64 or arm64 to link with musl.
TARGET ?= $(host)
# The checks of `make deny`. `advisories` downloads the RustSec database.
DENY ?= advisories bans licenses sources

# Builds and runs the image for `make container` and `make pods`: docker if its daemon responds, otherwise buildah.
ENGINE ?= $(shell docker info >/dev/null 2>&1 && echo docker || echo buildah)
# Names used by the Docker and Kubernetes targets.
IMAGE ?= mokv
TAG ?= $(VERSION)
KIND_CLUSTER ?= mokv
RELEASE ?= mokv
NAMESPACE ?= default
# Extra arguments for Helm, such as HELM_ARGS="--set replicas=5".
HELM_ARGS ?=

planted = CARGO_TARGET_DIR=target/mutants RUSTFLAGS="--cfg tokio_unstable --cfg mokv_mutants"

# Fails with an installation hint if a tool is missing.
need = @command -v $(1) >/dev/null || { echo "$(1) is missing: $(2)" >&2; exit 1; }

compare = tests/compare/compare.py target/production/mokv --write docs/performance.md

host = $$(rustc -vV | sed -n 's/^host: //p')

image_args = --build-arg VERSION=$(VERSION) --build-arg REVISION=$$(git rev-parse HEAD) -t $(IMAGE):$(TAG)
build_with_docker = docker build
# These options need neither a daemon nor an overlay file system.
build_with_buildah = buildah bud --isolation chroot --storage-driver vfs --pull-never

quickstart: kind docker-build kind-load deploy status ## Create a kind cluster, build the image and install the chart

help: ## Show this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 18

verify: lint lint-scripts test docs compat context chart ## Check formatting, lints, tests, docs, other languages, image sources and chart

test: ## Run the Rust tests
	cargo test --workspace --locked

lint: ## Check Rust formatting and lints, treating warnings as errors
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked -- -D warnings

lint-scripts: ## Lint Python, JavaScript, shell, Go and the workflows (needs python3, npm, shellcheck and go; downloads the linters)
	tests/lint/run

# `--examples` enables the same features as `make lint`, so cargo does not check the dependencies a second time.
docs: ## Build the API documentation, treating warnings as errors
	RUSTDOCFLAGS="-D warnings --cfg tokio_unstable" cargo doc --workspace --lib --bin mokv --examples --no-deps --locked

compat: ## Test Python and Go clients of the original API against a real cluster (needs python3 and go; downloads gRPC)
	cargo build --locked
	tests/compat/run target/debug/mokv

readme: ## Run the shell blocks of README.md and docs/recipes.md against a real cluster (needs Linux, python3 and iproute2)
	cargo build --locked
	tests/readme/blocks target/debug/mokv

openapi: ## Test a node against its OpenAPI description (needs python3; downloads schemathesis)
	cargo build --locked
	tests/openapi/run target/debug/mokv

sim: ## Run the simulator on SEEDS=500 seeds, or replay one with SEED=7 and print its events
	cargo run --locked -p mokv-sim -- $(if $(SEED),replay $(SEED),run --seeds $(SEEDS))

soak: ## Run the simulator for MINUTES=480, starting at a seed derived from today's date
	cargo run --locked --profile production -p mokv-sim -- run --keep-going --first $$(date +%Y%m%d000000) --seeds 1000000000 --minutes $(MINUTES)

mutants: ## Inject deliberate bugs and show which test catches each one, or how many seeds it takes
	$(planted) cargo test --locked -p mokv-server -p mokv-sim planted
	$(planted) cargo run --locked -p mokv-sim -- mutants --seeds 3000

redis-clients: ## Test Redis clients in three languages, and compare replies with Redis (needs redis-server, python3, go and npm)
	cargo build --locked
	tests/redis/run target/debug/mokv

etcd-clients: ## Test etcdctl and etcd clients in four languages (apt-get install etcd-client; some need go, npm or mvn)
	cargo build --locked
	tests/etcd/run target/debug/mokv all
	tests/etcd/swap target/debug/mokv

console: ## Test the web console in a browser against real clusters (apt-get install nodejs npm chromium)
	cargo build --locked
	tests/console/run target/debug/mokv

faults: ## Inject faults into real processes, disks, networks and clocks (needs root; run tests/faults/install first)
	cargo test --workspace --test processes --locked -- --include-ignored faults::

interop: ## Test gossip against HashiCorp Serf (apt-get install serf)
	cargo test --workspace --test serf --locked interop::

upgrade: ## Test a rolling upgrade under load from an earlier release (OLD=path/to/mokv)
	cargo build --locked
	tests/upgrade/play.py $(OLD) target/debug/mokv

reference: ## Generate docs/commands.md from the definitions of the commands
	UPDATE_REFERENCE=1 cargo test --workspace --locked --bin mokv reference_of_the_commands

fix: ## Format the code and apply automatic lint fixes
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	tests/lint/run --fix

bench: ## Run the benchmarks
	cargo bench --workspace

compare: ## Compare mökv with etcd and Redis from the PATH, and update docs/performance.md (OLD=path also prints another mökv)
	cargo build --locked --profile production
	$(compare) $(if $(OLD),--beside $(OLD))

failover: ## Count the acknowledged writes that Redis with Sentinel and mökv lose in failovers, and update docs/redis.md
	$(call need,redis-server,apt-get install redis-server)
	cargo build --locked --release --bin mokv --bin mokv-check --workspace
	tests/compare/lost_writes.py target/release/mokv --write docs/redis.md

compare-all: compare ## Also measure five nodes, delays of 1 and 5 ms (needs root), read leases and 10 million pairs
	$(compare) --seconds 1 --nodes 5 --only '^(Put|Range)/64'
	$(compare) --seconds 1 --delay 1 --only '^(Put|Range)(, follower)?/'
	$(compare) --seconds 1 --delay 5 --only '^(Put|Range)(, follower)?/'
	$(compare) --seconds 1 --read-lease 20ms --only '^Range/(1|64)$$'
	$(compare) --seconds 1 --read-lease 20ms --delay 5 --only '^Range/(1|64)$$'
	tests/compare/growth.py target/production/mokv --write docs/performance.md

hostile: ## Send expensive requests to mökv and etcd beside a well-behaved client, and update docs/performance.md
	cargo build --locked --profile production
	tests/compare/hostile.py target/production/mokv --write docs/performance.md

fuzz: ## Fuzz each parser for SECONDS_EACH=600 (needs cargo-fuzz and a C++ compiler)
	fuzz/run $(or $(SECONDS_EACH),600)

release: ## Build a static, stripped binary and a Debian package for this machine in target/dist
	mkdir -p target/dist
	sh deploy/compile "$(TARGET)" target/dist/mokv
	deploy/debian/build target/dist/mokv target/dist

tag-matches: ## Check that GIT_TAG names the version in Cargo.toml and in the chart
	@[ "$(GIT_TAG)" = "v$(VERSION)" ] || { echo "the tag is '$(GIT_TAG)', but Cargo.toml has version $(VERSION)" >&2; exit 1; }
	@grep -qx 'version: $(VERSION)' deploy/mokv/Chart.yaml && grep -qx 'appVersion: "$(VERSION)"' deploy/mokv/Chart.yaml || \
		{ echo "set version and appVersion in deploy/mokv/Chart.yaml to $(VERSION)" >&2; exit 1; }

release-files: ## Put the binary and the package from `make release` into target/publish
	mkdir -p target/publish
	tar -czf target/publish/mokv-$(VERSION)-linux-$$(dpkg --print-architecture).tar.gz LICENSE -C target/dist mokv
	cp target/dist/mokv_$(VERSION)_*.deb target/publish

release-chart: ## Put the chart into target/publish, with IMAGE as its default image
	$(call need,helm,https://helm.sh/docs/intro/install)
	rm -rf target/chart
	mkdir -p target/chart
	cp -R deploy/mokv target/chart
	sed 's|^  repository: mokv$$|  repository: $(IMAGE)|' deploy/mokv/values.yaml > target/chart/mokv/values.yaml
	helm template target/chart/mokv | grep -F 'image: "$(IMAGE):$(VERSION)"'
	helm package target/chart/mokv --destination target/publish

checksums: ## Write the checksums of the files in target/publish to SHA256SUMS
	cd target/publish && sha256sum mokv* > SHA256SUMS

oldest-rust: ## Check that the code compiles with the oldest supported Rust (installs it with rustup)
	rustup toolchain install --profile minimal $(OLDEST_RUST)
	cargo +$(OLDEST_RUST) build --workspace --locked

deny: ## Check the dependencies against deny.toml and for known vulnerabilities
	$(call need,cargo-deny,cargo install --locked cargo-deny)
	cargo deny --workspace --locked check $(DENY)

try-install: ## Install the last commit with `cargo install --git`, then write and read a key
	tests/install/run git

try-package: ## Unpack the Debian package from `make release`, then write and read a key
	tests/install/run package target/dist/mokv_$(VERSION)_*.deb

try-embedding: ## Build the embedding example as a project of its own against the last commit, and run it
	tests/install/run embedded

kind: ## Create the kind cluster (Kubernetes in Docker) if it does not exist
	$(call need,docker,https://docs.docker.com/engine/install)
	$(call need,kind,https://kind.sigs.k8s.io/docs/user/quick-start)
	@kind get clusters 2>/dev/null | grep -qx "$(KIND_CLUSTER)" || kind create cluster --name "$(KIND_CLUSTER)"

docker-build: ## Build the container image
	$(call need,docker,https://docs.docker.com/engine/install)
	docker build $(image_args) .

docker-push: ## Push the container image
	docker push $(IMAGE):$(TAG)

docker-manifest: ## Combine the pushed images TAG-amd64 and TAG-arm64 under TAG
	docker buildx imagetools create --tag $(IMAGE):$(TAG) $(IMAGE):$(TAG)-amd64 $(IMAGE):$(TAG)-arm64

kind-load: ## Load the image into the kind cluster
	$(call need,kind,https://kind.sigs.k8s.io/docs/user/quick-start)
	kind load docker-image $(IMAGE):$(TAG) --name "$(KIND_CLUSTER)"

deploy: ## Install or upgrade the Helm release and wait until it is ready
	$(call need,helm,https://helm.sh/docs/intro/install)
	helm upgrade --install $(RELEASE) deploy/mokv --namespace $(NAMESPACE) --create-namespace \
		--set image.repository=$(IMAGE) --set image.tag=$(TAG) --wait --timeout 5m $(HELM_ARGS)

redeploy: docker-build kind-load ## Rebuild the image with the same tag and do a rolling restart
	$(call need,kubectl,https://kubernetes.io/docs/tasks/tools)
	kubectl --namespace $(NAMESPACE) rollout restart statefulset --selector app.kubernetes.io/instance=$(RELEASE)
	kubectl --namespace $(NAMESPACE) rollout status statefulset --selector app.kubernetes.io/instance=$(RELEASE) --timeout 10m

undeploy: ## Uninstall the Helm release, keeping its volumes
	$(call need,helm,https://helm.sh/docs/intro/install)
	helm uninstall $(RELEASE) --namespace $(NAMESPACE)

logs: ## Follow the logs of all nodes
	$(call need,kubectl,https://kubernetes.io/docs/tasks/tools)
	kubectl --namespace $(NAMESPACE) logs --follow --prefix --max-log-requests 20 \
		--selector app.kubernetes.io/instance=$(RELEASE),app.kubernetes.io/component=node

status: ## Show the pods, volumes and cluster members
	$(call need,kubectl,https://kubernetes.io/docs/tasks/tools)
	kubectl --namespace $(NAMESPACE) get statefulset,pod,pvc --selector app.kubernetes.io/instance=$(RELEASE)
	@pod=$$(kubectl --namespace $(NAMESPACE) get pod -o name \
		--selector app.kubernetes.io/instance=$(RELEASE),app.kubernetes.io/component=node | head -1); \
	[ -z "$$pod" ] || kubectl --namespace $(NAMESPACE) exec "$$pod" -- /mokv member list

smoke: ## Write, read and delete a key in the installed release, through its Service
	$(call need,helm,https://helm.sh/docs/intro/install)
	helm test $(RELEASE) --namespace $(NAMESPACE)

context: ## Check that mokv compiles from the files that .dockerignore lets into the image's build (downloads Python packages)
	tests/container/run context

compose: ## Validate compose.yaml and the settings of its nodes (needs docker compose or docker-compose, but no daemon)
	cargo build --locked
	tests/container/run compose target/debug/mokv

chart: ## Render the Helm chart and validate it against the Kubernetes schemas (downloads Python packages)
	tests/chart/run

monitoring: ## Test the alerts and dashboard with promtool and a live Prometheus (apt-get install prometheus)
	$(call need,promtool,apt-get install prometheus)
	promtool check rules deploy/mokv/files/rules.yaml
	promtool test rules tests/monitoring/rules.test.yaml
	cargo build --locked
	tests/monitoring/run target/debug/mokv

pods: ## Run clusters from the image, with the chart's arguments and hooks (needs the image, openssl, and docker or buildah as root)
	$(call need,$(ENGINE),install Docker or buildah)
	tests/pods/run $(IMAGE):$(TAG) $(ENGINE)

container: ## Build the image with the local toolchain, for machines that cannot pull the builder image (needs docker or buildah)
	$(call need,$(ENGINE),install Docker or buildah)
	tests/container/builder mokv-builder $(ENGINE)
	$(build_with_$(ENGINE)) $(image_args) --build-arg BUILDER=mokv-builder --build-arg TARGET=$(host) .
