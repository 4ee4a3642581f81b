#!/usr/bin/env bash
# Installs the system packages that a build needs: a C++ compiler, libclang for RocksDB's bindings, and the optional ccache.
# `deps.sh check`, `faults`, `dist`, `dist-test`, `costs` and `console` add those of that script, and `deps.sh shellcheck` that one program.
set -euo pipefail

can_install() {
  command -v apt-get >/dev/null && { [ "$(id -u)" -eq 0 ] || sudo -n true 2>/dev/null; }
}

has_libclang() {
  local directory
  [ ! -f "${LIBCLANG_PATH:-}" ] || return 0
  for directory in ${LIBCLANG_PATH:+"$LIBCLANG_PATH"} /usr/lib/llvm-*/lib /usr/lib/*-linux-* /usr/lib64 /usr/lib; do
    ! compgen -G "$directory/libclang[.-][s0-9]*" >/dev/null || return 0
  done
  PATH=$PATH:/sbin ldconfig -p 2>/dev/null | grep 'libclang[.-][s0-9]' >/dev/null
}

missing=()
command -v c++ >/dev/null || missing+=(g++)
command -v make >/dev/null || missing+=(make)
command -v clang >/dev/null || missing+=(clang)
# Without ccache, only a second compilation of RocksDB is slower.
command -v ccache >/dev/null || ! can_install || missing+=(ccache)
command -v python3 >/dev/null || missing+=(python3)
[ ! -e "$(dirname "$0")/../.git" ] || command -v git >/dev/null || missing+=(git)
has_libclang || missing+=(libclang-dev)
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
  costs)
    command -v valgrind >/dev/null || missing+=(valgrind)
    command -v objcopy >/dev/null || missing+=(binutils)
    command -v ss >/dev/null || missing+=(iproute2)
    python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3 python3-venv)
    ;;
  console)
    command -v chromium >/dev/null || missing+=(chromium fonts-dejavu-core)
    python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3 python3-venv)
    ;;
  shellcheck) command -v shellcheck >/dev/null || missing+=(shellcheck) ;;
esac

if [ ${#missing[@]} -gt 0 ]; then
  # On a terminal, sudo may ask for a password.
  if ! can_install && ! { [ -t 0 ] && command -v apt-get >/dev/null && command -v sudo >/dev/null &&
    sudo -v -p "basalt: password of %p, to install ${missing[*]}: "; }; then
    echo "basalt: please install these Debian packages, or their equivalents: ${missing[*]}" >&2
    exit 1
  fi
  sudo=
  [ "$(id -u)" -eq 0 ] || sudo=sudo
  echo "installing ${missing[*]}"
  $sudo apt-get update -qq
  $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
fi
