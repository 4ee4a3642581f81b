# The verbs of the project. CI, the README and people run the same ones.

SHELL := /bin/bash
# RocksDB's C++ goes through ccache where it is installed, so that a clean clone does not pay for it again.
CCACHE := $(shell command -v ccache 2>/dev/null)
ifneq ($(CCACHE),)
export CC := ccache cc
export CXX := ccache c++
endif

N ?= 200
SIM_NODES ?= 1
SIM_FLAGS ?= --nodes $(SIM_NODES)
WHAT ?= kills
NUMBER ?=
BENCH_FLAGS ?=
NODES ?= 3
CORES ?= 0
PD_PORT ?= 2379
DATA_DIR ?= basalt-data

.PHONY: run build deps test python interop check sim bench measure clean

## Build, start a cluster on this machine, and say how to reach it.
run: build
	exec target/release/basalt dev --nodes $(NODES) --cores $(CORES) --pd-port $(PD_PORT) --data-dir $(DATA_DIR)

build: deps
	cargo build --release -p feature-set -p basalt --bin basalt

## Install what the build needs and is missing (with apt, as root or by sudo), or say what to install.
deps:
	@scripts/deps.sh

## Everything that CI checks.
test: deps
	scripts/test.sh

## The client in Python (tests/python) against the binary that `make build` has built. Without Python there is nothing to do.
python: build
	scripts/python.sh

## Basalt under the stock placement driver, which is built from its Go module. Without Go there is nothing to do.
interop: deps
	scripts/interop.sh

## Formatting, lints, layering.
check: deps
	scripts/check.sh

## The simulator: `make sim SEED=42` replays one seed, `make sim N=2000` runs many, `SIM_FLAGS=--drawn` with what each chooses.
sim: deps
	cargo build --release -p feature-set -p basalt-tests --bin sim
	target/release/sim $(if $(SEED),--seed $(SEED),--count $(N)) $(SIM_FLAGS)

## Measure this machine's limits, and how near Basalt comes; etcd and Redis beside it where they are installed.
## BENCH_FLAGS are those of `basalt perf bench`: `--steady 3600` for an hour of steady load.
bench: deps
	cargo build --release -p feature-set -p basalt --bin basalt
	target/release/basalt perf bench --json target/bench.json --html target/bench.html $(BENCH_FLAGS)

## Measure failures and growth on real processes: WHAT=kills, restarts, disk, balance, scale, moves (of a region between cores) or
## replica-moves (the same with three replicas); NUMBER of kills, rounds, regions or MiB.
measure: deps
	cargo build --release --workspace --bin basalt --example measure
	target/release/examples/measure $(WHAT) $(NUMBER)

clean:
	cargo clean
