# Isobar: `make run` starts one node, `make check` runs the quick checks, `make test` all of them. See CONTRIBUTING.md.
.DEFAULT_GOAL := help
SHELL := /bin/bash

RUN_FLAGS ?=
# An existing binary for package, image, dist and test-kubernetes, which then compile nothing.
BINARY =
packaged_binary = "$(or $(BINARY),$${CARGO_TARGET_DIR:-target}/release/isobar)"

.PHONY: help run quick build packaged-binary package image dist check test test-kubernetes soak seeded-bugs upgrade lint bench demo demo-cluster demo-scrape demo-federation scale deny fmt deps

help: ## list the targets
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 17

# Cargo would compile the libraries too, without showing progress.
deps: ## install build dependencies and compile RocksDB and jemalloc once, for all profiles and clones
	@scripts/deps.sh build
	@scripts/native.sh

build: ## build target/release/isobar, as it is packaged
	@scripts/deps.sh build
	@source scripts/release-env.sh && scripts/native.sh
	source scripts/release-env.sh && cargo build --release --locked -p isobar

# Compiled for a quick start: see the profile in Cargo.toml.
quick: deps
	cargo build --profile quick --locked -p isobar

run: quick ## build target/quick/isobar, then start one node on port 9090 that scrapes itself
	@scripts/run.sh $(RUN_FLAGS)

# Reports missing tools before the long build.
packaged-binary:
	@scripts/deps.sh dist
	$(if $(BINARY),,@$(MAKE) --no-print-directory build)

package: packaged-binary ## a Debian package, in target/package
	@scripts/package.sh $(packaged_binary) target/package

image: packaged-binary ## a container image without a container engine, in target/image
	@scripts/image.sh $(packaged_binary) target/image

dist: packaged-binary ## the files of a release, in target/dist: tarball, Debian package, image, chart, SBOM and checksums
	@scripts/dist.sh $(packaged_binary) target/dist

check: ## quick checks: format, word list, clippy and the tests that start no Isobar process
	@scripts/deps.sh check
	@scripts/native.sh
	@scripts/test.sh check

test: ## the whole suite: all linters, docs and tests, with every skip and the time of each stage
	@scripts/deps.sh test
	@scripts/native.sh
	@scripts/test.sh

test-kubernetes: image ## the chart and the release image on a one-node Kubernetes (root; SUITES="guide growth" selects)
	@scripts/deps.sh kubernetes
	@python3 -B tests/kubernetes/run.py $(SUITES)

soak: deps ## long fault runs (MINUTES=30 SEED=N) and failover measurements (KILLS=50, BUSY=10 minutes of CPU load); what=faults, production or failover selects one
	@scripts/deps.sh test
	@scripts/soak.sh $(what)

seeded-bugs: deps ## build the binary with seeded bugs and verify that the fault scenarios detect each one (BUGS="a b" selects)
	@scripts/deps.sh test
	@scripts/seeded-bugs.sh $(BUGS)

upgrade: $(if $(ISOBAR_BIN),deps,quick) ## rolling upgrade of three nodes under load from an earlier version (RELEASED=COMMIT), then a rollback
	@scripts/upgrade.sh

lint: deps ## format check, clippy with warnings denied, docs
	cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" cargo doc --locked --workspace --no-deps --document-private-items --quiet

fmt: ## format the sources
	cargo fmt --all

deny: ## check licences, bans and sources of the dependencies with cargo-deny
	@deny=$$(scripts/tool.sh cargo-deny) && "$$deny" --locked check licenses bans sources

bench: deps ## micro benchmarks, then the macro run (generate, send, query)
	cargo bench --locked -p benches
	scripts/bench.sh

demo: quick ## node-exporter, three example services and a Prometheus beside one Isobar node, with a dashboard, SLOs, rules, and mock Slack and PagerDuty receivers
	@scripts/deps.sh demo
	@scripts/demo.sh

demo-cluster: quick ## one node grows to six under load, and one is killed; ends by itself (DEMO_SECONDS=90)
	@scripts/deps.sh demo
	@scripts/demo-cluster.sh

scale: ## compute the metadata cost of a cluster with 300 nodes and a billion series
	@cargo test --locked --workspace --lib -- meta::scale_test --nocapture

demo-scrape: quick ## scrape-only nodes share 500 targets while they join, leave and fail; ends by itself (TARGETS=10000)
	@scripts/deps.sh demo
	@scripts/demo-scrape.sh

demo-federation: quick ## a global alert over three regions survives the loss of one; ends by itself
	@scripts/deps.sh demo
	@cargo build --profile quick --locked --quiet -p example-services --bin example-receivers
	@scripts/demo-federation.sh
