# Development commands. `make verify` checks that a change is ready to commit, without modifying files.

.PHONY: help verify test lint lint-scripts docs fix compat etcd-clients sim soak mutants faults interop upgrade bench compare compare-all console \
	kind docker-build kind-load deploy redeploy undeploy logs status chart monitoring container pods release

# Number of seeds for `make sim`. Set SEED to replay a single seed instead.
SEEDS ?= 500
SEED ?=
# Duration of `make soak`.
MINUTES ?= 480

# Names used by the Docker and Kubernetes targets.
IMAGE ?= mokv
TAG ?= 0.1.0
KIND_CLUSTER ?= mokv
RELEASE ?= mokv
NAMESPACE ?= default
# Extra arguments for Helm, such as HELM_ARGS="--set replicas=5".
HELM_ARGS ?=

planted = CARGO_TARGET_DIR=target/mutants RUSTFLAGS="--cfg tokio_unstable --cfg mokv_mutants"

# Fails with an installation hint if a tool is missing.
need = @command -v $(1) >/dev/null || { echo "$(1) is missing: $(2)" >&2; exit 1; }

compare = tests/compare/compare.py target/production/mokv --write docs/performance.md

build_image = docker build --build-arg VERSION=$(TAG) --build-arg REVISION=$$(git rev-parse HEAD) -t $(IMAGE):$(TAG)

quickstart: kind docker-build kind-load deploy status ## Create a kind cluster, build the image and install the chart

help: ## Show this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 14

verify: lint lint-scripts test docs compat ## Check formatting, lints, tests, docs and clients in other languages

test: ## Run the Rust tests
	cargo test --workspace --locked

lint: ## Check Rust formatting and lints, treating warnings as errors
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked -- -D warnings

lint-scripts: ## Lint Python, JavaScript, shell and Go (needs python3, npm, shellcheck and go; downloads the linters)
	tests/lint/run

# `--examples` enables the same features as `make lint`, so cargo does not check the dependencies a second time.
docs: ## Build the API documentation, treating warnings as errors
	RUSTDOCFLAGS="-D warnings --cfg tokio_unstable" cargo doc --workspace --lib --bin mokv --examples --no-deps --locked

compat: ## Test Python and Go clients of the original API against a real cluster (needs python3 and go; downloads gRPC)
	cargo build --locked
	tests/compat/run target/debug/mokv

sim: ## Run the simulator on SEEDS=500 seeds, or replay one with SEED=7 and print its events
	cargo run --locked -p mokv-sim -- $(if $(SEED),replay $(SEED),run --seeds $(SEEDS))

soak: ## Run the simulator for MINUTES=480, starting at a seed derived from today's date
	cargo run --locked --profile production -p mokv-sim -- run --keep-going --first $$(date +%Y%m%d000000) --seeds 1000000000 --minutes $(MINUTES)

mutants: ## Inject deliberate bugs and show which test catches each one, or how many seeds it takes
	$(planted) cargo test --locked -p mokv-server -p mokv-sim planted
	$(planted) cargo run --locked -p mokv-sim -- mutants --seeds 3000

etcd-clients: ## Test etcdctl and etcd clients in four languages (apt-get install etcd-client; some need go, npm or mvn)
	cargo build --locked
	tests/etcd/run target/debug/mokv all

console: ## Test the web console in a browser against real clusters (apt-get install nodejs npm chromium)
	cargo build --locked
	tests/console/run target/debug/mokv

faults: ## Inject faults into real processes, disks, networks and clocks (needs root; run tests/faults/install first)
	cargo test --workspace --test faults --locked -- --include-ignored

interop: ## Test gossip against HashiCorp Serf (apt-get install serf)
	cargo test --workspace --test interop --locked

upgrade: ## Test a rolling upgrade under load from an earlier release (OLD=path/to/mokv)
	cargo build --locked
	tests/upgrade/play.py $(OLD) target/debug/mokv

fix: ## Format the code and apply automatic lint fixes
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	tests/lint/run --fix

bench: ## Run the benchmarks
	cargo bench --workspace

compare: ## Compare mökv with etcd and Redis from the PATH, and update docs/performance.md (OLD=path adds another mökv)
	cargo build --locked --profile production
	$(compare) $(if $(OLD),--beside $(OLD))

compare-all: compare ## Also measure five nodes, delays of 1 and 5 ms (needs root) and 10 million pairs
	$(compare) --seconds 1 --nodes 5 --only '^(Put|Range)/64'
	$(compare) --seconds 1 --delay 1 --only '^(Put|Range)/'
	$(compare) --seconds 1 --delay 5 --only '^(Put|Range)/'
	tests/compare/growth.py target/production/mokv --write docs/performance.md

release: ## Build a static, stripped binary and a Debian package for this machine in target/dist
	mkdir -p target/dist
	sh deploy/compile "$$(rustc -vV | sed -n 's/^host: //p')" target/dist/mokv
	deploy/debian/build target/dist/mokv target/dist

kind: ## Create the kind cluster (Kubernetes in Docker) if it does not exist
	$(call need,docker,https://docs.docker.com/engine/install)
	$(call need,kind,https://kind.sigs.k8s.io/docs/user/quick-start)
	@kind get clusters 2>/dev/null | grep -qx "$(KIND_CLUSTER)" || kind create cluster --name "$(KIND_CLUSTER)"

docker-build: ## Build the container image
	$(call need,docker,https://docs.docker.com/engine/install)
	$(build_image) .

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

chart: ## Render the Helm chart and validate it against the Kubernetes schemas (downloads Python packages)
	tests/chart/run

monitoring: ## Test the alerts and dashboard with promtool and a live Prometheus (apt-get install prometheus)
	$(call need,promtool,apt-get install prometheus)
	promtool check rules deploy/mokv/files/rules.yaml
	promtool test rules tests/monitoring/rules.test.yaml
	cargo build --locked
	tests/monitoring/run target/debug/mokv

pods: ## Test the lifecycle of the chart's pods in Docker (needs docker, openssl and the image)
	$(call need,docker,https://docs.docker.com/engine/install)
	tests/pods/run $(IMAGE):$(TAG)

container: ## Build the image with the local toolchain, for machines that cannot pull the builder image
	$(call need,docker,https://docs.docker.com/engine/install)
	tests/container/builder mokv-builder
	$(build_image) --build-arg BUILDER=mokv-builder --build-arg TARGET=$$(rustc -vV | sed -n 's/^host: //p') .
