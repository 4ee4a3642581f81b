# shellcheck shell=bash
# The build environment. Every script and make target sources this file; `. scripts/env.sh` in bash gives plain cargo the same.
#
# It installs missing system packages, checks the toolchains, chooses between a prebuilt and a compiled RocksDB, and keeps
# cargo's intermediate products in the cache directory, where a new clone finds them (scripts/bin/cargo). CONTRIBUTING.md
# lists the variables.

# shellcheck source=scripts/toolchain.sh
. "$(dirname "${BASH_SOURCE[0]}")/toolchain.sh"

# Prints the first of micromamba, mamba and conda that is installed.
find_conda() {
  type -P micromamba || type -P mamba || type -P conda
}

# conda_install NAME VERSION [PACKAGE...]: installs conda-forge packages into $BASALT_CACHE/NAME-VERSION, unless that exists.
conda_install() (
  prefix=$BASALT_CACHE/$1-$2
  exec 9>"$prefix.lock" && flock 9 || exit
  [ ! -e "$prefix/complete" ] || exit 0
  conda=$(find_conda) || exit
  echo "basalt: installing $1 $2 from conda-forge" >&2
  rm -rf "$prefix"
  "$conda" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$1==$2" "${@:3}" >"$prefix.log" 2>&1 &&
    touch "$prefix/complete"
)

# python_environment REQUIREMENTS: prints the directory of a virtual environment that has these packages.
# Each pair of a requirements file and an interpreter has its own.
python_environment() (
  sum=$({ python3 -c 'import sys; print(sys.executable, sys.version)' && cat "$1"; } | cksum | cut -d' ' -f1)
  environment=$BASALT_CACHE/python-$sum
  exec 9>"$environment.lock" && flock 9 || exit
  if [ ! -e "$environment/complete" ]; then
    echo "basalt: installing the packages of $1 into $environment" >&2
    rm -rf "$environment"
    python3 -m venv "$environment" >&2 &&
      "$environment/bin/pip" install --quiet --disable-pip-version-check -r "$1" >&2 &&
      touch "$environment/complete" || exit
  fi
  echo "$environment"
)

# link_rocksdb PREFIX: fills PREFIX/link with links to RocksDB and the libraries that it loads, and tests them.
#
# The rpath reaches every program that cargo links, build scripts too. It names this directory and not PREFIX/lib, so that
# they keep the system's libgcc_s and all else that they use.
link_rocksdb() (
  exec 9>"$1.lock" && flock 9 || exit
  [ ! -e "$1/link/complete" ] || exit 0
  rm -rf "$1/link" && mkdir "$1/link" && cd "$1/link" || exit
  for library in ../lib/librocksdb.so* ../lib/libstdc++.so; do
    ln -s "$library" . || exit
  done
  for name in $(ldd ../lib/librocksdb.so | awk '$2 == "=>" && $1 !~ /^libgcc_s/ { print $1 }'); do
    [ ! -e "../lib/$name" ] || ln -s "../lib/$name" . || exit
  done
  echo 'void *rocksdb_options_create(void); int main(void) { return !rocksdb_options_create(); }' |
    cc -x c - -o probe -L. -lrocksdb -lstdc++ "-Wl,-rpath,$PWD" && ./probe && rm probe && touch complete
) >>"$1.log" 2>&1

# Sets ROCKSDB_LIB_DIR and the rpath for a prebuilt RocksDB, or unsets it for a compiled one, and prints the choice.
choose_rocksdb() {
  local mode=${BASALT_ROCKSDB:-auto} version prefix reason rpath
  version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/^version = ".*+\(.*\)"$/\1/p;}' "$BASALT_ROOT/Cargo.lock")
  prefix=$BASALT_CACHE/rocksdb-$version

  if [[ ! $mode =~ ^(auto|prebuilt|source)$ ]]; then
    echo "basalt: BASALT_ROCKSDB is '$mode'; use auto, prebuilt or source" >&2
    return 1
  elif [ "$mode" = source ]; then
    reason="BASALT_ROCKSDB=source"
  elif [[ ${ROCKSDB_LIB_DIR:-$prefix} == *[[:space:],]* ]]; then
    reason="the library's path has a space or a comma, which an rpath in RUSTFLAGS cannot hold"
  elif [ -n "${ROCKSDB_LIB_DIR:-}" ]; then
    :
  elif [ -e "$prefix/link/complete" ]; then
    ROCKSDB_LIB_DIR=$prefix/link
  elif ! find_conda >/dev/null; then
    reason="micromamba, mamba and conda are not installed"
  # A failure is remembered, so that a later success does not discard a finished build.
  elif [[ $mode == prebuilt || ! -e $prefix.failed ]] && conda_install rocksdb "$version" && link_rocksdb "$prefix"; then
    ROCKSDB_LIB_DIR=$prefix/link
  else
    touch "$prefix.failed"
    reason="conda-forge's build could not be set up: see $prefix.log; BASALT_ROCKSDB=prebuilt tries again"
  fi

  if [ -z "${reason:-}" ]; then
    rpath="-Clink-arg=-Wl,-rpath,$ROCKSDB_LIB_DIR"
    [[ ${RUSTFLAGS:-} == *"$rpath"* ]] || RUSTFLAGS="${RUSTFLAGS:+$RUSTFLAGS }$rpath"
    [[ ${RUSTDOCFLAGS:-} == *"$rpath"* ]] || RUSTDOCFLAGS="${RUSTDOCFLAGS:+$RUSTDOCFLAGS }$rpath"
    export ROCKSDB_LIB_DIR RUSTFLAGS RUSTDOCFLAGS
    echo "basalt: RocksDB $version is prebuilt ($ROCKSDB_LIB_DIR)" >&2
  elif [ "$mode" = prebuilt ]; then
    echo "basalt: no prebuilt RocksDB $version ($reason)" >&2
    return 1
  else
    unset ROCKSDB_LIB_DIR
    echo "basalt: RocksDB $version is compiled from source ($reason)" >&2
    [ "$mode" = source ] || echo "basalt: the first time, that adds about 30 CPU minutes; with micromamba on the PATH, it is downloaded" >&2
  fi
}

# Makes the headers of $CC define __BYTE_ORDER for glommio's liburing, which tests it without including <endian.h>.
#
# Under liburing's _XOPEN_SOURCE, an old glibc such as 2.28 leaves it undefined. liburing then takes the machine for
# big-endian and swaps the halves of each poll mask, so a sleeping core never wakes.
define_byte_order() {
  local compiler macros
  read -ra compiler <<<"${CC:-cc} ${CFLAGS:-}"
  macros=$("${compiler[@]}" -D_XOPEN_SOURCE=500 -include sys/socket.h -include time.h -E -dM -x c /dev/null)
  [[ $macros == *"#define __BYTE_ORDER "* ]] || export CFLAGS="${CFLAGS:+$CFLAGS }-D_DEFAULT_SOURCE="
}

set_up_build() {
  BASALT_ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)
  # A script that another one calls inherits the environment.
  [ "${BASALT_SET_UP:-}" != "$BASALT_ROOT ${BASALT_ROCKSDB:-auto}" ] || return 0

  BASALT_CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/basalt
  BASALT_TARGET_DIR=$(cd "$BASALT_ROOT" && realpath -m "${CARGO_TARGET_DIR:-target}")
  export BASALT_ROOT BASALT_CACHE BASALT_TARGET_DIR
  mkdir -p "$BASALT_CACHE" && "$BASALT_ROOT/scripts/deps.sh" && require_build_tools || return

  # deps.sh has installed ccache if it can. A CC that differs between two builds would compile all C and C++ again.
  if command -v ccache >/dev/null; then
    [[ ${CC:-} == *ccache* ]] || export CC="ccache ${CC:-cc}"
    [[ ${CXX:-} == *ccache* ]] || export CXX="ccache ${CXX:-c++}"
  fi
  define_byte_order

  choose_rocksdb || return
  [ -d "${CARGO_BUILD_BUILD_DIR:-$BASALT_CACHE/build}/release" ] ||
    echo "basalt: the first build takes about 30 CPU minutes, which the $(nproc) CPUs of this machine share" >&2
  export PATH=$BASALT_ROOT/scripts/bin:$PATH
  export BASALT_SET_UP="$BASALT_ROOT ${BASALT_ROCKSDB:-auto}"
}

set_up_build
