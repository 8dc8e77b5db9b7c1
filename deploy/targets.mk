# The targets that build, publish and install mökv. The Makefile includes this file.

.PHONY: quickstart kind docker-build kind-load deploy redeploy undeploy logs status smoke release tag-matches release-files \
	release-chart checksums docker-push docker-manifest chart context compose container pods monitoring try-install \
	try-package try-embedding

# The product's version, as Cargo.toml states it.
VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
# What `make release` builds for: amd64, arm64 or a Rust target. See docs/building.md.
TARGET ?= $(host)
# With GUIDED=1, `make release` and the image's build use profile-guided optimisation, which takes twice as long.
GUIDED ?=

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

host = $$(rustc -vV | sed -n 's/^host: //p')

image_args = --build-arg GUIDED=$(GUIDED) --build-arg VERSION=$(VERSION) --build-arg REVISION=$$(git rev-parse HEAD) -t $(IMAGE):$(TAG)
build_with_docker = docker build
# These options need neither a daemon nor an overlay file system.
build_with_buildah = buildah bud --isolation chroot --storage-driver vfs --pull-never

##@ Kubernetes

quickstart: kind docker-build kind-load deploy status ## Create a kind cluster, build the image and install the chart

kind: ## Create the kind cluster (Kubernetes in Docker) if it does not exist
	$(call need,docker,https://docs.docker.com/engine/install)
	$(call need,kind,https://kind.sigs.k8s.io/docs/user/quick-start)
	@kind get clusters 2>/dev/null | grep -qx "$(KIND_CLUSTER)" || kind create cluster --name "$(KIND_CLUSTER)"

docker-build: ## Build the container image
	$(call need,docker,https://docs.docker.com/engine/install)
	docker build $(image_args) .

kind-load: ## Load the image into the kind cluster
	$(call need,kind,https://kind.sigs.k8s.io/docs/user/quick-start)
	kind load docker-image $(IMAGE):$(TAG) --name "$(KIND_CLUSTER)"

deploy: ## Install or upgrade the Helm release and wait until it is ready
	$(call need,helm,https://helm.sh/docs/intro/install)
	helm upgrade --install $(RELEASE) deploy/mokv --namespace $(NAMESPACE) --create-namespace --reset-then-reuse-values \
		--set image.repository=$(IMAGE) --set image.tag=$(TAG) --wait --timeout 5m $(HELM_ARGS)

redeploy: docker-build kind-load ## Rebuild the image with the same tag and do a rolling restart
	$(call need,kubectl,https://kubernetes.io/docs/tasks/tools)
	kubectl --namespace $(NAMESPACE) rollout restart statefulset --selector app.kubernetes.io/instance=$(RELEASE)
	kubectl --namespace $(NAMESPACE) rollout status statefulset --selector app.kubernetes.io/instance=$(RELEASE) --timeout 10m

undeploy: ## Uninstall the Helm release, keeping its volumes and its key
	$(call need,helm,https://helm.sh/docs/intro/install)
	helm uninstall $(RELEASE) --namespace $(NAMESPACE)

logs: ## Follow the logs of all nodes
	$(call need,kubectl,https://kubernetes.io/docs/tasks/tools)
	kubectl --namespace $(NAMESPACE) logs --follow --prefix --max-log-requests 20 \
		--selector app.kubernetes.io/instance=$(RELEASE),app.kubernetes.io/component=node

status: ## Show the pods, volumes and cluster members
	$(call need,kubectl,https://kubernetes.io/docs/tasks/tools)
	kubectl --namespace $(NAMESPACE) get statefulset,job,pod,pvc --selector app.kubernetes.io/instance=$(RELEASE)
	@pod=$$(kubectl --namespace $(NAMESPACE) get pod -o name \
		--selector app.kubernetes.io/instance=$(RELEASE),app.kubernetes.io/component=node | head -1); \
	[ -z "$$pod" ] || kubectl --namespace $(NAMESPACE) exec "$$pod" -- /mokv member list

smoke: ## Write, read and delete a key in the installed release, through its Service
	$(call need,helm,https://helm.sh/docs/intro/install)
	helm test $(RELEASE) --namespace $(NAMESPACE)

##@ Releases

release: ## Build a static, stripped binary and a Debian package for this machine in target/dist
	mkdir -p target/dist
	sh deploy/compile $(if $(GUIDED),--guided) "$(TARGET)" target/dist/mokv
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

docker-push: ## Push the container image
	docker push $(IMAGE):$(TAG)

docker-manifest: ## Combine the pushed images TAG-amd64 and TAG-arm64 under TAG
	docker buildx imagetools create --tag $(IMAGE):$(TAG) $(IMAGE):$(TAG)-amd64 $(IMAGE):$(TAG)-arm64

##@ Tests of the ways to deploy

chart: ## Render the Helm chart and validate it against the Kubernetes schemas (downloads Python packages)
	tests/chart/run

context: ## Check that mokv compiles from the files that .dockerignore lets into the image's build (downloads Python packages)
	tests/container/run context

compose: binary ## Validate compose.yaml and the settings of its nodes (needs docker compose or docker-compose, but no daemon)
	tests/container/run compose $(built)/debug/mokv

container: ## Build the image with the local toolchain, for machines that cannot pull the builder image (needs docker or buildah)
	$(call need,$(ENGINE),install Docker or buildah)
	tests/container/builder mokv-builder $(ENGINE)
	$(build_with_$(ENGINE)) $(image_args) --build-arg BUILDER=mokv-builder --build-arg TARGET=$(host) .

pods: ## Run clusters from the image, with the chart's arguments and hooks (needs the image, openssl, and docker or buildah as root)
	$(call need,$(ENGINE),install Docker or buildah)
	tests/pods/run $(IMAGE):$(TAG) $(ENGINE)

monitoring: binary ## Test the alerts and dashboard with promtool and a live Prometheus (apt-get install prometheus)
	$(call need,promtool,apt-get install prometheus)
	promtool check rules deploy/mokv/files/rules.yaml
	promtool test rules tests/monitoring/rules.test.yaml
	tests/monitoring/run $(built)/debug/mokv

try-install: ## Install the last commit from its path and from a git URL, and write and read a key with each binary
	tests/install/run path
	tests/install/run git

try-package: ## Unpack the Debian package from `make release`, then write and read a key
	tests/install/run package target/dist/mokv_$(VERSION)_*.deb

try-embedding: ## Build the embedding example as a project of its own against the last commit, and run it
	tests/install/run embedded
