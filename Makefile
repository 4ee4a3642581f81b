# The project's commands, shared by CI and the README.

SHELL := /bin/bash
# Cargo in the build environment. Selecting feature-set gives every target the same features, so that nothing compiles twice.
BUILD := . scripts/env.sh && cargo build --release --package feature-set
TARGET := $(or $(CARGO_TARGET_DIR),target)
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/basalt

SIM_FLAGS ?= $(if $(SIM_NODES),--nodes $(SIM_NODES),explore)
BENCH_FLAGS ?=
NODES ?= 3
CORES ?=
PD_PORT ?= 2379
DATA_DIR ?= basalt-data
SUITE ?= all
SOAK_FLAGS ?=
SOAK_OPTIONS = $(if $(MINUTES),-minutes $(MINUTES)) $(if $(SEED),-seed $(SEED)) $(SOAK_FLAGS)
FAULTS_FLAGS ?=
MIRROR_FLAGS ?=
TIDB_PORT ?= 4000
TIDB_FLAGS ?=
TIDB_changes := backup br_log_tpcc commands_log_tpcc ticdc_tpcc
TIDB_authorization := authorization tidb br commands ticdc

### Build and run
.PHONY: run tidb build baseline deps dist clean distclean help

## Build, start a cluster on this machine, and print its addresses. Takes NODES, CORES, PD_PORT and DATA_DIR.
run: build
	exec $(TARGET)/release/basalt dev --nodes $(NODES) $(if $(CORES),--cores $(CORES)) --pd-port $(PD_PORT) --data-dir $(DATA_DIR)

## Start a cluster with stock TiDB on this machine, and print the `mysql` command. The first run builds TiDB. Needs Go.
## TIDB_FLAGS go to every target that runs TiDB: `TIDB_FLAGS=--help` lists them.
tidb:
	exec scripts/tidb.sh start --nodes $(NODES) --port $(TIDB_PORT) --data-dir $(DATA_DIR)/tidb $(TIDB_FLAGS)

## Build target/release/basalt.
build:
	$(BUILD) --package basalt --bin basalt

## Build the last release into the cache, unless it is there, and print its path for BASELINE=. COMMIT names another.
baseline:
	@scripts/baseline.sh $(COMMIT)

## Install missing build dependencies, or list them. Every target that builds does this automatically.
deps:
	@. scripts/env.sh

## A tarball and a Debian package of the last commit, in target/dist. The first run compiles RocksDB.
## The binary is built twice, for profile-guided optimization, unless BASALT_PGO=off.
## It runs on glibc 2.28, for which the build needs conda, unless BASALT_GLIBC=system.
dist:
	scripts/dist.sh

## Remove cargo's output, including the build directory that checkouts share. Downloaded tools stay.
clean:
	CARGO_BUILD_BUILD_DIR="$${CARGO_BUILD_BUILD_DIR:-$(CACHE)/build}" cargo clean

## Also remove the rest of the cache: the prebuilt RocksDB, linters, Python environments and Go programs.
distclean: clean
	rm -rf "$(CACHE)"

## List the targets.
help:
	@awk '/^### / { print "\n" substr($$0, 5) } /^## / { text[n++] = substr($$0, 4) } \
		/^[a-z-]+:/ { sub(/:.*/, ""); for (i = 0; i < n; i++) printf "  %-16s %s\n", i ? "" : $$0, text[i]; n = 0 }' Makefile

### Tests that CI runs
.PHONY: test test-all test-steps test-one check python interop tidb-test monitoring-test console-test

## The Rust tests, a few seeds of the simulator, the manual and released data. STEP=name repeats one step.
test: test-steps

## The rest of what CI runs: the whole simulator, TLS, timed tests and the other targets of this group.
## `make test test-all` runs the steps of both side by side.
test-all: test-steps

test-steps:
	scripts/test.sh $(or $(STEP),$(filter test test-all,$(MAKECMDGOALS)))

## One crate's tests: `make test-one CRATE=shard FILTER=crash`. SUITE=lib or SUITE=it builds only one test program.
test-one:
	scripts/test-one.sh '$(CRATE)' '$(SUITE)' $(FILTER)

## Formatting, layering, features, lints, licences, documentation.
check:
	scripts/check.sh

## The Python client tests (tests/python).
python: build
	scripts/python.sh

## Tests with client-go and the stock PD, which is built from its Go module. Skipped without Go.
interop:
	scripts/interop.sh

## The TiDB tests that CI runs: the differential test, the feature checks and a few integration files. Skipped without Go.
## WHAT selects a longer test instead:
##   suite          TiDB's integration tests, for over an hour. TIDB_FLAGS="--part 1/4 --clusters 2" runs a quarter.
##   realtikv       TiDB's Go tests for a real TiKV. Compiles TiDB with failpoints, and needs network namespaces.
##   workloads      sysbench and TPC-C under splits, merges and kills; index creation and imports. Needs sysbench.
##   backup         Backup and restore with br and with Basalt's commands, under faults. Needs conda for S3.
##   changes        TPC-C under faults, through TiCDC and through log backups in S3. Needs conda.
##   authorization  TiDB, br and TiCDC with their roles.
tidb-test:
	scripts/tidb.sh $(or $(TIDB_$(WHAT)),$(WHAT),test) $(TIDB_FLAGS)

## A real Prometheus scrapes a TLS cluster, and checks the alert rules and the dashboard.
## Needs curl, OpenSSL 3, and apt or Prometheus on the path.
monitoring-test: build
	scripts/monitoring.sh

## The web console in headless Chromium. Saves screenshots in target/console. Needs apt, or Chromium on the path.
console-test: build
	scripts/console.sh

### Longer tests
.PHONY: sim throttled-test cloud-test soak bitflips faults mirror-test mirror-tikv-test tiup-test fuzz dist-test audit

## The simulator: explores new seeds for MINUTES (10), or N of them. `make sim SEED=42` replays one.
## SIM_FLAGS replaces the mixed plans by focused ones, such as `--random-plan --txn`.
sim:
	$(BUILD) --package basalt-tests --bin sim
	$(TARGET)/release/sim $(SIM_FLAGS) $(if $(SEED),--seed $(SEED),$(if $(N),--count $(N)) $(if $(MINUTES),--minutes $(MINUTES)))

## The wire and Python tests with CORES (4) a node and a disk budget of BUDGET (8MiB) a second.
throttled-test: build
	export BASALT_TEST_CORES=$(or $(CORES),4) BASALT_BASALT__BACKGROUND_IO_MAX_BYTES_PER_SEC=$(or $(BUDGET),8MiB); \
		(. scripts/lib.sh && nextest --package basalt-wire --test it); wire=$$?; scripts/python.sh && exit $$wire

## Backups on the emulators of Azure Blob Storage and GCS. WHAT selects backends, commands or tpcc. Needs Go and Node.js.
cloud-test:
	scripts/cloud.sh $(WHAT) $(if $(filter tpcc,$(WHAT)),$(TIDB_FLAGS))

## client-go on three nodes with restarts and kills, checked against a model. MINUTES (30), SEED, SOAK_FLAGS (-h). Needs Go.
soak:
	scripts/soak.sh soak $(SOAK_OPTIONS)

## The same load while 200 bits are flipped in one node's SSTs. MINUTES (2), SEED, SOAK_FLAGS. Needs Go.
bitflips:
	scripts/soak.sh bitflips $(SOAK_OPTIONS)

## Stock client-go on three nodes and three PD members under partial failures: results must be correct, and writes must resume in 3 s.
## MINUTES (20), SEED, FAULTS_FLAGS (-h). Needs Go, and root for hung disks.
faults:
	scripts/faults.sh $(if $(MINUTES),-minutes $(MINUTES)) $(if $(SEED),-seed $(SEED)) $(FAULTS_FLAGS)

## `basalt mirror` over a 60 ms link: client-go's bank through five switches under kills, and TPC-C through a trial and two switches.
## MIRROR_FLAGS (--help). Needs Go.
mirror-test:
	scripts/mirror.sh $(MIRROR_FLAGS)

## From a real TiKV to Basalt and back: the bank, raw keys, promotions and TPC-C. TIKV_SERVER is the path of tikv-server.
## MIRROR_FLAGS (--help). Needs Go.
mirror-tikv-test:
	scripts/mirror.sh --tikv-server '$(or $(TIKV_SERVER),$(error set TIKV_SERVER to the path of tikv-server))' $(MIRROR_FLAGS)

## Rolling restarts with TiUP's requests, under client-go: no write may fail or wait over 1 s. ROUNDS (2). Needs Go, and an idle machine.
tiup-test:
	scripts/tiup.sh $(if $(ROUNDS),-rounds $(ROUNDS))

## Fuzz the decoders with cargo-fuzz, for MINUTES (10) each. DECODER names one of tests/fuzz/libfuzzer/fuzz_targets to run alone.
fuzz:
	scripts/fuzz.sh $(or $(MINUTES),10) $(DECODER)

## Run a cluster from each product of `make dist` and on each I/O backend, with the checkout hidden. Needs root.
dist-test:
	scripts/dist-test.sh

## Security advisories and yanked crates. Needs the internet.
audit:
	scripts/deny.sh advisories

### Benchmarks
.PHONY: bench headline measure

## Benchmark Basalt against this machine's hardware limits, and against etcd and Redis if they are installed.
## BENCH_FLAGS go to `basalt perf bench`: `--steady 3600` runs an hour of steady load.
bench: build
	$(TARGET)/release/basalt perf bench --json $(TARGET)/bench.json --html $(TARGET)/bench.html $(BENCH_FLAGS)

## The headline cases at real data sizes, in turn with BASELINE=old/basalt if it is given. Takes BENCH_FLAGS. Needs Redis.
headline: build
	$(TARGET)/release/basalt perf headline --json $(TARGET)/headline.json \
		$(if $(BASELINE),--baseline $(BASELINE) --svg $(TARGET)/headline.svg) $(BENCH_FLAGS)

## All other benchmarks: WHAT=help lists the cases. Their options go in BENCH_FLAGS, and another server binary in BASALT_BIN.
measure:
	@scripts/measure.sh $(or $(WHAT),help) $(BENCH_FLAGS)
