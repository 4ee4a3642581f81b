# shellcheck shell=bash
# The toolchain of the shipped binary: conda-forge's GCC, with the headers and libraries of the oldest supported glibc.
# Source it after env.sh.

oldest_glibc=2.28

# Installs the toolchain unless it is in the cache, and prints its directory.
portable_toolchain() {
  local gcc=16.2.0 platform
  platform=linux-$(uname -m | sed 's/^x86_//')
  if ! conda_install "gxx_impl_$platform" "$gcc" "sysroot_$platform==$oldest_glibc"; then
    echo "basalt: failed to install GCC $gcc for glibc $oldest_glibc, which needs micromamba, mamba or conda." \
      "BASALT_GLIBC=system uses this machine's compiler and glibc instead." >&2
    return 1
  fi
  echo "$BASALT_CACHE/gxx_impl_$platform-$gcc"
}

# Makes cargo compile and link with the toolchain. The C++ runtime is linked statically, because old systems lack GCC 16's.
use_portable_toolchain() {
  local prefix tools
  prefix=$(portable_toolchain) || return
  tools=$prefix/bin/$(uname -m)-conda-linux-gnu
  # The linker finds these before the shared libraries.
  mkdir -p "$prefix/static"
  ln -sf "$("$tools-g++" -print-file-name=libstdc++.a)" "$prefix/static"
  echo 'GROUP(-lgcc_eh -lgcc)' >"$prefix/static/libgcc_s.so"
  # GCC's built-in specs lack conda's rpath into the cache.
  cat >"$prefix/static/gcc" <<END
#!/bin/sh
exec "$tools-gcc" "-specs=$("$tools-gcc" -print-file-name=builtin.specs)" "-L$prefix/static" "\$@"
END
  chmod +x "$prefix/static/gcc"
  export CC="ccache $tools-gcc" CXX="ccache $tools-g++"
  define_byte_order
  export "CARGO_TARGET_$(uname -m | tr '[:lower:]' '[:upper:]')_UNKNOWN_LINUX_GNU_LINKER=$prefix/static/gcc"
}

# check_portable BINARY: fails if the binary needs anything besides the oldest supported glibc.
check_portable() {
  local newest others
  readelf --file-header "$1" >/dev/null || return
  newest=$({ echo "$oldest_glibc" && readelf --version-info "$1" | grep -oP 'Name: GLIBC_\K\S+'; } | sort -V | tail -n 1)
  others=$(readelf --dynamic "$1" | awk '/NEEDED|RPATH|RUNPATH/ && $NF !~ /^\[(lib(c|m|dl|rt|pthread|util)\.so|ld-linux)/ { print $NF }')
  [[ $newest == "$oldest_glibc" && -z $others ]] && return
  echo "basalt: $1 must need only glibc $oldest_glibc, but needs glibc $newest ${others//$'\n'/ }" >&2
  return 1
}
