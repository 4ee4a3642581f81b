# The project's commands, shared by CI and the README.

SHELL := /bin/bash
# Cargo in the build environment. Selecting feature-set gives every target the same features, so that nothing compiles twice.
BUILD := . scripts/env.sh && cargo build --release --package feature-set
TARGET := $(or $(CARGO_TARGET_DIR),target)
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/basalt

SIM_FLAGS ?= $(if $(SIM_NODES),--nodes $(SIM_NODES),explore)
WHAT ?= kills
NUMBER ?=
BENCH_FLAGS ?=
NODES ?= 3
CORES ?=
PD_PORT ?= 2379
DATA_DIR ?= basalt-data
SUITE ?= all
SOAK_FLAGS ?=
SOAK_OPTIONS = $(if $(MINUTES),-minutes $(MINUTES)) $(if $(SEED),-seed $(SEED)) $(SOAK_FLAGS)
FAULTS_FLAGS ?=
TIDB_PORT ?= 4000
TIDB_FLAGS ?=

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
.PHONY: test test-one check python interop tidb-test monitoring-test console-test

## Everything that CI runs: the Rust tests, and the other targets of this group. STEP=name repeats one step.
test:
	scripts/test.sh $(STEP)

## One crate's tests: `make test-one CRATE=shard FILTER=crash`. SUITE=lib or SUITE=it builds only one test program.
test-one:
	scripts/test-one.sh '$(CRATE)' '$(SUITE)' $(FILTER)

## Formatting, layering, features, lints, licences, documentation.
check:
	scripts/check.sh

## The Python client tests (tests/python). Skipped without Python.
python: build
	scripts/python.sh

## Tests with client-go and the stock PD, which is built from its Go module. Skipped without Go.
interop:
	scripts/interop.sh

## The TiDB tests that CI runs: the differential test, the feature checks and a few integration files. Skipped without Go.
tidb-test:
	scripts/tidb.sh test $(TIDB_FLAGS)

## A real Prometheus scrapes a TLS cluster, and checks the alert rules and the dashboard.
## Needs curl, OpenSSL 3, and apt or Prometheus on the path.
monitoring-test: build
	scripts/monitoring.sh

## The web console in headless Chromium. Saves screenshots in target/console. Needs apt, or Chromium on the path.
console-test: build
	scripts/console.sh

### Longer tests
.PHONY: sim throttled-test soak bitflips faults tiup-test fuzz tidb-suite tidb-realtikv tidb-workloads backup-test changes-test authorization-test dist-test audit

## The simulator: explores new seeds for MINUTES (10), or N of them. `make sim SEED=42` replays one.
## SIM_FLAGS replaces the mixed plans by focused ones, such as `--random-plan --txn`.
sim:
	$(BUILD) --package basalt-tests --bin sim
	$(TARGET)/release/sim $(SIM_FLAGS) $(if $(SEED),--seed $(SEED),$(if $(N),--count $(N)) $(if $(MINUTES),--minutes $(MINUTES)))

## The wire and Python tests with CORES (4) a node and a disk budget of BUDGET (8MiB) a second.
throttled-test: build
	export BASALT_TEST_CORES=$(or $(CORES),4) BASALT_BASALT__BACKGROUND_IO_MAX_BYTES_PER_SEC=$(or $(BUDGET),8MiB); \
		(. scripts/lib.sh && nextest --package basalt-wire --test it); wire=$$?; scripts/python.sh && exit $$wire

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

## Rolling restarts with TiUP's requests, under client-go: no write may fail or wait over 1 s. ROUNDS (2). Needs Go, and an idle machine.
tiup-test:
	scripts/tiup.sh $(if $(ROUNDS),-rounds $(ROUNDS))

## Fuzz the decoders with cargo-fuzz, for MINUTES (10) each. DECODER names one of tests/fuzz/libfuzzer/fuzz_targets to run alone.
fuzz:
	scripts/fuzz.sh $(or $(MINUTES),10) $(DECODER)

## TiDB's own integration tests. They take over an hour: `TIDB_FLAGS="--part 1/4 --clusters 2"` runs a quarter. Needs Go.
tidb-suite:
	scripts/tidb.sh suite $(TIDB_FLAGS)

## TiDB's Go tests for a real TiKV cluster. The first run compiles TiDB with failpoints. Needs Go and network namespaces.
tidb-realtikv:
	scripts/tidb.sh realtikv $(TIDB_FLAGS)

## sysbench and TPC-C under splits, merges and kills; index creation, imports and the feature checks. Needs Go and sysbench.
tidb-workloads:
	scripts/tidb.sh workloads $(TIDB_FLAGS)

## Backup and restore with br and with Basalt's commands, in a directory and in S3, under faults. Needs Go, and conda for S3.
backup-test:
	scripts/tidb.sh backup $(TIDB_FLAGS)

## TPC-C under faults, through TiCDC and through log backups in S3. Needs Go and conda.
changes-test:
	scripts/tidb.sh backup br_log_tpcc commands_log_tpcc ticdc_tpcc $(TIDB_FLAGS)

## TiDB, br and TiCDC with their roles, on a cluster that enforces authorization. Needs Go.
authorization-test:
	scripts/tidb.sh authorization tidb br commands ticdc $(TIDB_FLAGS)

## Run a cluster from each product of `make dist`, with the checkout and the build directories hidden. Needs root.
dist-test:
	scripts/dist-test.sh

## Security advisories and yanked crates. Needs the internet.
audit:
	scripts/deny.sh advisories

### Benchmarks
.PHONY: bench headline measure ycsb tidb-bench tidb-sysbench backup-bench scan-bench core-holds size-bench pd-scale

## Benchmark Basalt against this machine's hardware limits, and against etcd and Redis if they are installed.
## BENCH_FLAGS go to `basalt perf bench`: `--steady 3600` runs an hour of steady load.
bench: build
	$(TARGET)/release/basalt perf bench --json $(TARGET)/bench.json --html $(TARGET)/bench.html $(BENCH_FLAGS)

## The headline cases at real data sizes, in turn with BASELINE=old/basalt if it is given. Takes BENCH_FLAGS. Needs Redis.
headline: build
	$(TARGET)/release/basalt perf headline --json $(TARGET)/headline.json \
		$(if $(BASELINE),--baseline $(BASELINE) --svg $(TARGET)/headline.svg) $(BENCH_FLAGS)

## Measure failover and scaling on real processes. WHAT is kills, restarts, disk, balance, scale, moves (region migration
## between cores) or replica-moves (the same with three replicas). NUMBER counts kills, rounds, regions or MiB.
## WHAT=hotspot puts all load on one small range; its NUMBER is split.qps-threshold.
## WHAT=pd-regions loads three PD members with the heartbeats of NUMBER regions.
## WHAT=sites, site-loss, catch-up and distant-cores run over delayed links, and need root.
## WHAT=upgrade replaces BASELINE=old/basalt by this build under load, goes back, upgrades again and finalizes.
measure:
	$(BUILD) --package basalt --package basalt-wire --bin basalt --example measure
	$(TARGET)/release/examples/measure $(WHAT) $(or $(NUMBER),$(BASELINE))

## go-ycsb, workload A, raw and transactional, on three nodes. RECORDS, OPERATIONS and THREADS size it. Needs Go.
## With BASELINE=old/basalt, compares two builds in workloads C, A and E. CASES and BENCH_FLAGS go to `basalt perf headline`.
ycsb:
	scripts/ycsb.sh $(BENCH_FLAGS)

## Pushdown speed against the same TiDB on its built-in store. Needs Go.
tidb-bench:
	scripts/tidb.sh bench $(TIDB_FLAGS)

## sysbench's speed through TiDB, in turn with BASELINE=old/basalt if it is given. Needs Go and sysbench.
tidb-sysbench:
	scripts/tidb.sh sysbench $(if $(BASELINE),--baseline $(BASELINE)) $(TIDB_FLAGS)

## Backup and restore against a bare RocksDB scan and batch puts. SIZES (0.5,5) lists the data sizes in GB. Takes BENCH_FLAGS.
backup-bench: build
	$(TARGET)/release/basalt perf backup --json $(TARGET)/backup-bench.json $(if $(SIZES),--sizes $(SIZES)) $(BENCH_FLAGS)

## The coprocessor's CPU cost per row, against a bare RocksDB iteration. NUMBER (3000000) counts rows.
scan-bench:
	$(BUILD) --package perf --example scan
	$(TARGET)/release/examples/scan $(NUMBER)

## The longest poll of a core under very large requests, over ROUNDS (5).
core-holds: build
	. scripts/env.sh && BASALT_BIN=$(TARGET)/release/basalt \
		"$$(python_environment tests/python/requirements.txt)/bin/python" -B tests/python/core_holds.py

## One node at size. WHAT=data loads NUMBER (3) GB and updates them for MINUTES (0). WHAT=connections opens NUMBER
## (10000). WHAT=disk writes for MINUTES (3) to three disks of NUMBER (50) MB/s, and needs root. MINUTES needs NUMBER.
## For feeds and log backups: WHAT=changes, WHAT=idle-feeds on NUMBER (10000) regions, WHAT=catch-up on NUMBER (1) tables.
## For restores: WHAT=replay of NUMBER (600000) keys, WHAT=old-log of NUMBER (30) days, WHAT=apply of NUMBER (127) MiB.
## WHAT=encryption and WHAT=authorization compare go-ycsb's cost with and without them, in NUMBER rounds. They need Go.
size-bench: build
	. scripts/env.sh && $(if $(filter encryption authorization,$(WHAT)),directory=$$(scripts/ycsb.sh build) && BASALT_YCSB=$$directory) \
		BASALT_BIN=$(TARGET)/release/basalt PYTHONPATH=tests/python \
		"$$(python_environment tests/python/requirements.txt)/bin/python" -B -m size_bench $(WHAT) $(if $(MINUTES),$(or $(NUMBER),$(error MINUTES needs NUMBER)),$(NUMBER)) $(MINUTES)

## PD's scheduler on 200 simulated stores: convergence, CPU per heartbeat and memory. NUMBER (1000000) counts regions.
pd-scale:
	$(BUILD) --package pd-core --example scale
	$(TARGET)/release/examples/scale $(NUMBER)
