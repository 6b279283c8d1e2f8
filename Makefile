# Isobar: `make run` starts one node, `make test` runs the quick tests, `.ci/run` all checks. See CONTRIBUTING.md.
.DEFAULT_GOAL := help
SHELL := /bin/bash

RUN_FLAGS ?=
# An existing binary for package, image, dist and test-kubernetes, which then compile nothing.
BINARY =
packaged_binary = "$(or $(BINARY),$${CARGO_TARGET_DIR:-target}/release/isobar)"

.PHONY: help run quick build packaged-binary package image dist check test test-slow stress seeds doc-tests advisories test-kubernetes compare-discovery soak seeded-bugs upgrade lint bench demo demo-cluster demo-scrape demo-federation scale deny fmt deps

help: ## list the targets
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 17

# Cargo would compile the libraries too, without showing progress.
deps: ## install build dependencies and compile RocksDB and jemalloc for tests and make run, once for all clones
	@scripts/install/deps.sh build
	@scripts/native.sh

build: ## build target/release/isobar, as it is packaged
	@scripts/install/deps.sh build
	@source scripts/release-env.sh && OPT_LEVEL=3 scripts/native.sh
	source scripts/release-env.sh && cargo build --release --locked -p isobar

# Compiled for a quick start: see the profile in Cargo.toml and .cargo/config.toml.
quick: deps
	cargo build --profile quick --locked -p isobar

run: quick ## build target/quick/isobar, then start one node on port 9090 that scrapes itself
	@scripts/demo/run.sh $(RUN_FLAGS)

# Reports missing tools before the long build.
packaged-binary:
	@scripts/install/deps.sh dist
	$(if $(BINARY),,@$(MAKE) --no-print-directory build)

package: packaged-binary ## a Debian package, in target/package
	@scripts/release/package.sh $(packaged_binary) target/package

image: packaged-binary ## a container image without a container engine, in target/image
	@scripts/release/image.sh $(packaged_binary) target/image

dist: packaged-binary ## the files of a release, in target/dist: tarball, Debian package, image, chart, SBOM and checksums
	@scripts/release/dist.sh $(packaged_binary) target/dist

check: deps ## rustfmt, the word list and clippy
	@scripts/lint.sh rust

test: ## the quick tests, which need no root or third-party software (CRATE=NAME and TESTS="NAME..." select)
	@scripts/install/deps.sh test
	@scripts/native.sh
	@scripts/test.sh quick

test-slow: ## the other tests: clusters, faults, the production scenario, peers and the browser (TESTS and PART=1/3 select)
	@scripts/install/deps.sh test-slow
	@scripts/native.sh
	@scripts/test.sh slow $(if $(PART),--partition hash:$(PART))

stress: deps ## repeat tests under CPU load (TESTS="NAME..." RUNS=20)
	@scripts/testing/stress.sh

seeds: deps ## the property tests of storage and the simulations with more seeds (ISOBAR_SEED=1000 SEEDS=200)
	@scripts/testing/seeds.sh

test-kubernetes: image ## the chart and the release image on a one-node Kubernetes (root; SUITES="guide growth" selects)
	@scripts/install/deps.sh kubernetes
	@ISOBAR_BIN=$(packaged_binary) python3 -B tests/kubernetes/run.py $(SUITES)

compare-discovery: $(if $(ISOBAR_BIN),deps,quick) ## service discovery beside Prometheus, on the same mocks (MECHANISMS="ec2 consul" selects)
	@prometheus=$$(scripts/install/prometheus3.sh prometheus-all-sd) && python3 -B tests/discovery/compare.py "$$prometheus" "$${ISOBAR_BIN:-$${CARGO_TARGET_DIR:-target}/quick/isobar}" $(MECHANISMS)

soak: deps ## long fault runs and a week of churn (MINUTES=30 ISOBAR_SEED=N), and failover measurements (KILLS=50, BUSY=10 minutes of CPU load); what=faults, production, failover, churn or operations selects one
	@scripts/install/deps.sh test-slow
	@scripts/soak.sh $(what)

seeded-bugs: deps ## build the binary with seeded bugs and verify that the fault scenarios detect each one (BUGS="a b" selects)
	@scripts/install/deps.sh test-slow
	@scripts/testing/seeded-bugs.sh $(BUGS)

upgrade: $(if $(ISOBAR_BIN),deps,quick) ## rolling upgrade of three nodes under load from the release (RELEASED=COMMIT), then a rollback
	@scripts/upgrade.sh

lint: deps ## all linters and type checkers, rustdoc, and the unit tests of the scripts and the web UI
	@scripts/install/deps.sh lint
	@scripts/lint.sh

fmt: ## format the sources
	cargo fmt --all

deny: ## check licences, bans and sources of the dependencies with cargo-deny
	@deny=$$(scripts/install/tool.sh cargo-deny) && "$$deny" --locked check licenses bans sources

doc-tests: deps ## the examples in doc comments, which nextest does not run
	cargo test --locked --workspace --doc

advisories: ## check the dependencies for security advisories (needs network access)
	@deny=$$(scripts/install/tool.sh cargo-deny) && "$$deny" --locked check advisories

bench: ## micro benchmarks, then the macro run (generate, send, query)
	@scripts/install/deps.sh build
	@OPT_LEVEL=3 scripts/native.sh
	cargo bench --locked -p benches
	scripts/bench.sh

demo: quick ## node-exporter, four example services and a Prometheus beside one Isobar node, with a dashboard, SLOs, rules, and mock Slack and PagerDuty receivers
	@scripts/install/deps.sh demo
	@scripts/demo/demo.sh

demo-cluster: quick ## one node grows to six under load, and one is killed; ends by itself (DEMO_SECONDS=90)
	@scripts/install/deps.sh demo
	@scripts/demo/demo-cluster.sh

scale: ## simulate 100 nodes with rules and limits, and compute the metadata cost of 300
	@cargo test --locked -p replication -p isobar --lib -- scale_test --nocapture

demo-scrape: quick ## scrape-only nodes share 500 targets while they join, leave and fail; ends by itself (TARGETS=10000)
	@scripts/install/deps.sh demo
	@scripts/demo/demo-scrape.sh

demo-federation: quick ## a shared and a global alert survive the loss of one of three regions; ends by itself
	@scripts/install/deps.sh demo
	@cargo build --profile quick --locked --quiet -p example-services --bin example-receivers
	@scripts/demo/demo-federation.sh
