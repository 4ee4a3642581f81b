# shellcheck shell=bash
# The build environment and functions that the scripts share. Source it from the root of the checkout.

. scripts/env.sh

# step NAME COMMAND...: runs the command and prints its duration.
step() {
  local name=$1 started=$SECONDS
  shift
  echo "== $name"
  "$@"
  echo "== $name: $((SECONDS - started)) s"
}

# build_once FILE NAME COMMAND...: unless FILE exists, runs the command, which fills the directory in its last
# argument, and renames that to FILE's directory. Concurrent runs wait for each other.
build_once() (
  directory=$(dirname "$1")
  exec 9>"$directory.lock"
  flock 9
  [ ! -x "$1" ] || exit 0
  rm -rf "$directory.partial" "$directory"
  step "build $2" "${@:3}" "$directory.partial"
  mv "$directory.partial" "$directory"
)

# npm_install PACKAGE@VERSION...: installs the packages into the cache, unless they are there. Prints their node_modules.
npm_install() (
  prefix=$BASALT_CACHE/npm-$(echo "$*" | cksum | cut -d' ' -f1)
  exec 9>"$prefix.lock" && flock 9 || exit
  if [ ! -e "$prefix/complete" ]; then
    mkdir -p "$prefix"
    npm install --silent --ignore-scripts --no-audit --no-fund --prefix "$prefix" "$@" >&2 && touch "$prefix/complete" || exit
  fi
  echo "$prefix/node_modules"
)

# Builds target/release/basalt. Selecting feature-set gives it the features of the whole workspace.
build_basalt() {
  cargo build --release --package feature-set --package basalt --bin basalt
}

# nextest ARGUMENT...: runs tests, each in its own process and with a timeout. Selecting no test is an error.
nextest() {
  # The newest that conda-forge has. Compiling a newer one would add minutes to a first run.
  local version=0.9.132
  local prefix=$BASALT_CACHE/cargo-nextest-$version
  [ -x "$prefix/bin/cargo-nextest" ] || conda_install cargo-nextest "$version" ||
    (cd / && cargo install --locked --root "$prefix" "cargo-nextest@$version") || return
  PATH=$prefix/bin:$PATH cargo nextest run --release --package feature-set "$@"
}

# wire_tests ARGUMENT...: runs tests of basalt-wire.
wire_tests() {
  nextest --package basalt-wire --test it "$@"
}

# wait_for_cluster PID OUTPUT: waits until this `basalt dev` reports in the file OUTPUT that it is ready. Prints PD's address.
wait_for_cluster() {
  local deadline=$((SECONDS + 120))
  until sed -n 's/^{"ready":.*"pd":"\([^"]*\)".*/\1/p' "$2" | grep .; do
    if ! kill -0 "$1" 2>/dev/null || [ "$SECONDS" -ge "$deadline" ]; then
      echo "the cluster has ended, or was not ready in time" >&2
      return 1
    fi
    sleep 0.1
  done
}

# with_go_module MODULE@VERSION SUM COMMAND...: runs the command in a temporary copy of a Go module that has this sum.
# A copy is needed because `go install` refuses a module whose go.mod replaces others.
with_go_module() (
  set -e
  module=$1 sum=$2
  shift 2
  copy=$(mktemp -d "$BASALT_CACHE/go-build.XXXXXX")
  trap 'chmod -R u+w "$copy"; rm -rf "$copy"' EXIT
  cd "$copy"
  if ! go mod download -json "$module" >module.json || ! grep -qF "\"Sum\": \"$sum\"" module.json; then
    echo "failed to download $module with the sum $sum:" >&2
    cat module.json >&2
    exit 1
  fi
  cp -r "$(sed -n 's/^.*"Dir": "\(.*\)",*$/\1/p' module.json)" module
  chmod -R u+w module
  cd module
  "$@"
)
