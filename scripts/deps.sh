#!/usr/bin/env bash
# Installs the system packages that a build needs: a C++ compiler, libclang for RocksDB's bindings, and ccache.
# `deps.sh check`, `faults`, `dist`, `dist-test` and `console` add those of that script, and `deps.sh shellcheck` that one program.
set -euo pipefail

missing=()
command -v c++ >/dev/null || missing+=(g++)
command -v make >/dev/null || missing+=(make)
command -v clang >/dev/null || missing+=(clang)
command -v ccache >/dev/null || missing+=(ccache)
command -v python3 >/dev/null || missing+=(python3)
[ ! -e "$(dirname "$0")/../.git" ] || command -v git >/dev/null || missing+=(git)
compgen -G '/usr/lib/llvm-*/lib/libclang*.so*' >/dev/null || compgen -G '/usr/lib/*/libclang*.so*' >/dev/null ||
  missing+=(libclang-dev)
case ${1:-} in
  check)
    command -v git >/dev/null || missing+=(git)
    python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3 python3-venv)
    ;;
  faults) command -v mkfs.ext4 >/dev/null || missing+=(e2fsprogs) ;;
  dist)
    command -v git >/dev/null || missing+=(git)
    ! command -v dpkg-deb >/dev/null || command -v dpkg-shlibdeps >/dev/null || missing+=(dpkg-dev)
    ;;
  dist-test)
    command -v ip >/dev/null || missing+=(iproute2)
    command -v curl >/dev/null || missing+=(curl)
    ;;
  console)
    command -v chromium >/dev/null || missing+=(chromium fonts-dejavu-core)
    python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3 python3-venv)
    ;;
  shellcheck) command -v shellcheck >/dev/null || missing+=(shellcheck) ;;
esac

if [ ${#missing[@]} -gt 0 ]; then
  sudo=
  if [ "$(id -u)" -ne 0 ]; then
    command -v sudo >/dev/null && sudo=sudo
    if [ -z "$sudo" ] || ! $sudo -n true 2>/dev/null; then
      echo "basalt: please install: ${missing[*]}   (apt-get install ${missing[*]})" >&2
      exit 1
    fi
  fi
  command -v apt-get >/dev/null || { echo "basalt: please install: ${missing[*]}" >&2; exit 1; }
  echo "installing ${missing[*]}"
  $sudo apt-get update -qq
  $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
fi

command -v cargo >/dev/null || {
  echo "basalt: please install Rust 1.95 or newer (https://rustup.rs)" >&2
  exit 1
}
