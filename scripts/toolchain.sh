# shellcheck shell=bash
# Checks the versions of the compilers and interpreters. Each check fails with a message that names the remedy.

toolchain_root=$(dirname "$(realpath "${BASH_SOURCE[0]}")")/..
gcc_version=16
node_version=26

# require_version NAME VERSION REMEDY COMMAND...: fails unless the first version that the command prints is at least VERSION.
require_version() {
  local name=$1 needed=$2 remedy=$3 found
  shift 3
  found=$("$@" 2>/dev/null | grep -oE '[0-9]+(\.[0-9]+)+' | head -n 1) || true
  [ -n "$found" ] && printf '%s\n' "$needed" "$found" | sort --version-sort --check=quiet && return
  echo "basalt: $name $needed or newer is required, but \`$*\` gives ${found:-no version}. $remedy" >&2
  return 1
}

# Checks what every build needs, and reports all that are missing or old.
require_build_tools() {
  local rust compiler words status=0
  rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$toolchain_root/Cargo.toml")
  require_version Rust "$rust" "Install it with rustup (https://rustup.rs). \`rustup show\` says what selects a toolchain." \
    rustc --version || status=1
  require_version Python "$(<"$toolchain_root/.python-version")" "Put its python3 first on the path." python3 --version ||
    status=1
  # rustc links with cc, whatever CC is.
  for compiler in cc ${CC:+"$CC"} "${CXX:-c++}"; do
    read -ra words <<<"$compiler"
    require_version GCC "$gcc_version" "Put its cc and c++ first on the path, and unset CC and CXX if they name others." \
      "${words[@]}" -dumpfullversion || status=1
  done
  return "$status"
}

# Puts the installed Go on the path, and checks it. No other toolchain is downloaded.
use_go() {
  export PATH=$PATH:/usr/local/go/bin GOTOOLCHAIN=local
  require_version Go "$(sed -n 's/^go //p' "$toolchain_root/tests/tidb/go.mod")" "Install it from https://go.dev/dl." go version
}

require_node() {
  require_version Node.js "$node_version" "Install it from https://nodejs.org." node --version
}
