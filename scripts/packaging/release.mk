# Packages and releases (docs/guides/setup.md, docs/internals/releasing.md). Included by the Makefile.

# x86_64 or aarch64.
ARCH ?= $(shell uname -m)
DIST_DIR ?= dist
# The repository of the image, without a tag, and the release's git tag, such as v1.2.3.
IMAGE_REPO ?=
TAG ?=

DIST_ARCH = $(subst arm64,aarch64,$(subst amd64,x86_64,$(ARCH)))
IS_CROSS = $(filter-out $(shell uname -m),$(DIST_ARCH))
DIST_BINARY = $$CARGO_TARGET_DIR/$(if $(IS_CROSS),cross/aarch64-unknown-linux-gnu/)release/torc
ARTIFACTS = DIST_DIR="$(DIST_DIR)" scripts/packaging/artifacts.sh

.PHONY: cross-build dist dist-image dist-wheel dist-chart tag-check advisories publish workflow-lint

cross-build: deps
	$(if $(filter aarch64,$(DIST_ARCH)),,$(error cannot cross-compile for ARCH=$(ARCH), only for aarch64))
	scripts/packaging/cross.sh --release $(LOCKED) -p torc

# There is a compiler profile for x86-64 only.
dist: export NEEDS_PROFILE = $(if $(filter 1,$(WITHOUT_PROFILE)),,$(filter x86_64,$(DIST_ARCH)))
dist: $(if $(TORC_BIN),,$(if $(IS_CROSS),cross-build,build)) ## write a tarball, a .deb and checksums to dist/ (ARCH=aarch64; TORC_BIN=... packages that binary; WITHOUT_PROFILE=1)
	@$(ENV) scripts/packaging/dist.sh "$${TORC_BIN:-$(DIST_BINARY)}" "$(DIST_DIR)" "$(DIST_ARCH)"

dist-image: ## add a container image of this machine's tarball to dist/
	@$(ARTIFACTS) image

dist-wheel: ## add the Python client's wheel to dist/
	@$(ARTIFACTS) wheel

dist-chart: ## add the Helm chart to dist/ (IMAGE_REPO=... sets its image repository)
	@$(ARTIFACTS) chart

tag-check: ## check TAG=vX.Y.Z against the versions and the changelog
	@$(ARTIFACTS) tag-check

advisories: ## check the dependencies for known vulnerabilities; fails if the database cannot be fetched
	@NEEDS_ADVISORIES=1 scripts/deny.sh

publish: ## push the images in dist/ to IMAGE_REPO, and upload dist/ as the GitHub release TAG
	@$(ARTIFACTS) publish

workflow-lint:
	@$(PHASE) "lint: GitHub workflows" scripts/packaging/lint-workflows.sh
