#!/usr/bin/env bash
# Runs a cluster from each product of `make dist`: the package, the tarball and the binary that cargo has installed. The
# README's program, which uses the tikv-client crate, then writes to it. The tarball also runs on the oldest supported
# glibc, unless BASALT_GLIBC=system, and on each I/O backend. Needs root and io_uring.
#
# Each run has private mount, network and PID namespaces. They hide the checkout and all build directories, keep the
# package's files off this machine, and leave the default ports free.
set -euo pipefail

fail() {
  echo "dist-test: $1" >&2
  tail -n 20 "$work"/*.log >&2
  exit 1
}

# wait_for WHAT COMMAND...
wait_for() {
  local what=$1 deadline=$((SECONDS + 60))
  shift
  until "$@" >>"$work/commands.log" 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting for $what"
    sleep 0.2
  done
}

isolate() {
  local directory
  ip link set lo up
  for directory in etc usr var; do
    mkdir -p "$work/$product/$directory/"{upper,work}
    mount -t overlay overlay "/$directory" \
      -o "lowerdir=/$directory,upperdir=$work/$product/$directory/upper,workdir=$work/$product/$directory/work"
  done
  # The package's scripts must not reach this machine's systemd.
  for directory in /run "$@"; do
    [ ! -d "$directory" ] || mount -t tmpfs tmpfs "$directory"
  done
}

# start_unit FILE [FLAG...]: runs a unit's command as its user. Sets `started` to the process.
start_unit() {
  local command
  read -ra command < <(sed -n 's/^ExecStart=\(.*\) .OPTIONS$/\1/p' "$1")
  setpriv --reuid basalt --regid basalt --clear-groups "${command[@]}" "${@:2}" >>"$work/$product.log" 2>&1 &
  started=$!
}

check_cluster() {
  wait_for "a node" basalt ctl put probe 1
  [ "$("$work/client")" = "hello from a core of its own" ] || fail "the client has not read its value"
  wait_for "a healthy cluster" basalt ctl health
  wait_for "the console" curl --disable --fail --silent --noproxy '*' http://127.0.0.1:2379/console/main.js
  [ ! -x "$work/pprof" ] || wait_for "Basalt's functions in a profile" check_profile
}

# The binary must have kept its symbols and unwind tables.
check_profile() {
  local reader status
  status=$(basalt ctl stores | awk 'NR == 2 { print $3 }')
  PPROF_TMPDIR=$work "$work/pprof" -top -nodefraction=0 -timeout=60 "http://$status/debug/pprof/profile?seconds=2&frequency=999" >"$work/profile.log" &
  reader=$!
  while kill -0 "$reader" 2>/dev/null; do
    basalt ctl put probe 1 || return
  done
  wait "$reader" && grep -qE '(shard|service|net)::' "$work/profile.log"
}

# run_units DIRECTORY [FLAG...]
run_units() {
  local pd
  if command -v systemd-analyze >/dev/null; then
    systemd-analyze verify --man=no "$1"/basalt-{pd,node}.service || fail "systemd refuses the units"
  fi
  start_unit "$1/basalt-pd.service" "${@:2}"
  pd=$started
  start_unit "$1/basalt-node.service" "${@:2}"
  check_cluster
  for pid in "$started" "$pd"; do
    kill "$pid"
    wait "$pid" || fail "a process did not stop cleanly"
  done
}

test_package() {
  dpkg --install "$work"/*.deb >>"$work/dpkg.log"
  run_units /usr/lib/systemd/system
  echo "# edited" >>/etc/basalt/node.toml
  chown root:root /etc/basalt/node.toml
  chmod 644 /etc/basalt/node.toml
  dpkg --install "$work"/*.deb >>"$work/dpkg.log"
  grep -q "# edited" /etc/basalt/node.toml || fail "an upgrade has replaced the configuration"
  [ "$(stat -c '%a %G' /etc/basalt/*.toml | sort -u)" = "640 basalt" ] || fail "the configuration is not closed to others"
  dpkg --purge basalt >>"$work/dpkg.log"
  [[ ! -e /usr/bin/basalt && -d /var/lib/basalt/node ]] || fail "a purge must remove the binary and keep the data"
}

# The steps of docs/deployment.md.
install_tarball() {
  tar -xf "$work"/*.tar.gz -C "$work/$product" --strip-components=1
  cd "$work/$product"
  install bin/basalt /usr/local/bin
  useradd --system --user-group --home-dir /var/lib/basalt basalt
  install -D -m 640 -g basalt -t /etc/basalt config/*
  install -D -m 644 -t /etc/systemd/system systemd/*
  # systemd's StateDirectory.
  install -d -o basalt -g basalt /var/lib/basalt
}

test_tarball() {
  install_tarball
  run_units /etc/systemd/system
}

# No other suite runs the backends as this compiler and these headers build them.
test_backend() {
  install_tarball
  run_units /etc/systemd/system --io "$1"
}

test_oldest_glibc() {
  local glibc=/usr/local/glibc loader
  install_tarball
  cp -r "$work/glibc" "$glibc"
  loader=$(echo "$glibc"/ld-linux*)
  mv /usr/local/bin/basalt "$glibc"
  printf '#!/bin/sh\nexec %s --library-path %s %s "$@"\n' "$loader" "$glibc" "$glibc/basalt" >/usr/local/bin/basalt
  chmod +x /usr/local/bin/basalt
  ! "$loader" --library-path "$glibc" --list "$glibc/basalt" | grep -F '=>' | grep -vF "=> $glibc/" ||
    fail "the binary loads a library of this machine"
  run_units /etc/systemd/system
}

test_cargo() {
  PATH=$work/install/bin:$PATH
  basalt dev --cores 1 --data-dir "$work/$product/data" >>"$work/$product.log" 2>&1 &
  check_cluster
}

if [ "${1:-}" = --inside ]; then
  work=$2 product=$3
  shift 3
  cd "$work"
  isolate "$@"
  case $product in
    io-*) test_backend "${product#io-}" ;;
    *) "test_$product" ;;
  esac
  exit
fi

cd "$(dirname "$0")/.."
. scripts/lib.sh
. scripts/portable.sh
[ "$(id -u)" -eq 0 ] || { echo "dist-test: run as root, which the namespaces need" >&2; exit 1; }
[ -f "$BASALT_TARGET_DIR/dist/SHA256SUMS" ] || { echo "dist-test: run \`make dist\` first" >&2; exit 1; }
scripts/deps.sh dist-test
cargo build --release --package feature-set --package basalt-wire --example first_session

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp -r "$BASALT_TARGET_DIR/dist/"* scripts/dist-test.sh "$work"
cp "$BASALT_TARGET_DIR/release/examples/first_session" "$work/client"
# Go builds the program of `go tool pprof` into its cache, which the namespaces may hide.
if use_go; then
  go build -o "$work/pprof" cmd/pprof
else
  echo "SKIPPED: the CPU profiles, since Go is missing or too old"
fi
products=(package tarball cargo io-{uring,uring-basic,glommio,epoll})
if [ "${BASALT_GLIBC:-oldest}" != system ]; then
  toolchain=$(portable_toolchain)
  mkdir "$work/glibc"
  cp "$toolchain"/*/sysroot/lib64/{ld-linux*,lib{c,m,dl,rt,pthread,util,resolv,nss_files,nss_dns}}.so.? "$work/glibc"
  products+=(oldest_glibc)
fi
for product in "${products[@]}"; do
  step "$product" timeout 300 unshare --mount --net --pid --fork --kill-child --mount-proc \
    env -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    "$work/dist-test.sh" --inside "$work" "$product" \
    "$BASALT_TARGET_DIR" "$BASALT_ROOT" "$BASALT_CACHE" "${CARGO_HOME:-$HOME/.cargo}"
done
echo "dist-test: ${#products[@]} passed, 0 failed"
