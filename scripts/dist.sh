#!/usr/bin/env bash
# Builds a tarball and a Debian package of the last commit into target/dist. The binary comes from `cargo install`, with
# link-time and profile-guided optimization. RocksDB is compiled in, so it depends on nothing in the checkout or the cache.
#
# BASALT_PGO=off builds once, without a profile. BASALT_GLIBC=system builds for this machine's glibc and libstdc++.
set -euo pipefail
cd "$(dirname "$0")/.."
export BASALT_ROCKSDB=source
. scripts/lib.sh
. scripts/portable.sh
scripts/deps.sh dist

pgo=${BASALT_PGO:-on}
[[ $pgo =~ ^(on|off)$ ]] || { echo "dist: BASALT_PGO is '$pgo'; use on or off" >&2; exit 1; }
glibc=${BASALT_GLIBC:-oldest}
[[ $glibc =~ ^(oldest|system)$ ]] || { echo "dist: BASALT_GLIBC is '$glibc'; use oldest or system" >&2; exit 1; }
commit=$(git rev-parse HEAD)
[ -z "$(git status --porcelain)" ] || echo "dist: uncommitted changes are left out" >&2
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH
out=$BASALT_TARGET_DIR/dist
binary=$out/install/bin/basalt
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022
mkdir "$work/source"
git archive "$commit" | tar -x -C "$work/source"

# install_binary [FLAG]: builds the binary, and passes FLAG to rustc for the workspace's crates.
install_binary() (
  [ "$glibc" = system ] || use_portable_toolchain
  RUSTFLAGS="${RUSTFLAGS:-} $(scripts/cpu-flags.sh)"
  export RUSTFLAGS CARGO_BUILD_BUILD_DIR=$BASALT_CACHE/dist CARGO_TARGET_DIR=$BASALT_CACHE/dist
  export RUSTC_WORKSPACE_WRAPPER=$BASALT_ROOT/scripts/pgo-rustc.sh BASALT_PGO_FLAG=${1:-}
  # Cargo notices neither another flag nor another commit, whose files may be older than the last build.
  cargo clean --quiet --locked --workspace --profile dist --manifest-path "$work/source/Cargo.toml"
  cargo install --locked --force --path "$work/source" --profile dist --root "$out/install"
)

# Prints the path of an llvm-profdata of rustc's LLVM release, which alone can read its raw profiles.
find_llvm_profdata() {
  local llvm bundled
  llvm=$(rustc --version --verbose | sed -n 's/^LLVM version: //p')
  bundled=$(rustc --print target-libdir)/../bin/llvm-profdata
  if [ -x "$bundled" ]; then
    echo "$bundled"
  elif type -P "llvm-profdata-${llvm%%.*}"; then
    :
  elif conda_install llvm-tools "$llvm"; then
    echo "$BASALT_CACHE/llvm-tools-$llvm/bin/llvm-profdata"
  else
    echo "dist: llvm-profdata ${llvm%%.*} is missing. Run \`rustup component add llvm-tools\`, or set BASALT_PGO=off." >&2
    return 1
  fi
}

install_with_profile() {
  local profdata
  profdata=$(find_llvm_profdata)
  step "instrumented build" install_binary "-Cprofile-generate=$work/build-scripts"
  step "training" scripts/pgo-train.sh "$binary" "$work/profiles"
  # A sparse profile omits the functions that never ran, such as those of backups. They are then optimized as usual,
  # whereas a count of zero would optimize them for size.
  "$profdata" merge --sparse --output "$work/basalt.profdata" "$work/profiles"
  step "optimized build" install_binary "-Cprofile-use=$work/basalt.profdata"
}

# Copies the manual, the monitoring files and the licences into a directory.
add_documents() (
  mkdir -p "$1"
  cd "$work/source"
  cp -r README.md CHANGELOG.md LICENSE docs monitoring "$1"
  {
    [ "$glibc" = system ] || echo "The binary contains libstdc++ and libgcc (GPL-3.0 with the GCC Runtime Library Exception)."
    echo "The binary contains RocksDB (Apache-2.0), LZ4, Snappy and Zstandard (BSD), uPlot (MIT), and these crates:"
    cargo tree --locked --package basalt --edges normal,no-proc-macro --prefix none --format '{p} {l}' |
      sed -e '/ (\//d' -e 's/ (\*)$//' | sort -u
  } >"$1/THIRD-PARTY.txt"
)

make_tarball() {
  local name
  name=basalt-$version-linux-$(uname -m)
  install -D "$binary" "$work/$name/bin/basalt"
  cp -r "$work/source/packaging/"{config,systemd} "$work/$name"
  add_documents "$work/$name"
  tar -czf "$out/$name.tar.gz" -C "$work" --sort=name --owner=0 --group=0 --mtime="@$SOURCE_DATE_EPOCH" "$name"
}

make_package() (
  root=$work/package
  cd "$work/source/packaging"
  install -D "$binary" "$root/usr/bin/basalt"
  install -D -m 640 -t "$root/etc/basalt" config/*
  install -D -m 644 -t "$root/usr/lib/systemd/system" systemd/*
  install -D -t "$root/DEBIAN" debian/{postinst,prerm,postrm}
  add_documents "$root/usr/share/doc/basalt"
  mkdir -p "$root/usr/share/bash-completion/completions"
  "$binary" ctl completions bash >"$root/usr/share/bash-completion/completions/basalt"
  find "$root/etc" -type f -printf '/etc/%P\n' | sort >"$root/DEBIAN/conffiles"
  # dpkg-shlibdeps needs a control file, but reads nothing from it.
  mkdir "$work/debian" && : >"$work/debian/control"
  libraries=$(cd "$work" && dpkg-shlibdeps -O "$binary" | sed 's/^shlibs:Depends=//')
  sed -e "s/@VERSION@/$version/" -e "s/@ARCHITECTURE@/$(dpkg --print-architecture)/" -e "s/@LIBRARIES@/$libraries/" \
    -e "s/@SIZE@/$(du -sk "$root" | cut -f1)/" debian/control >"$root/DEBIAN/control"
  dpkg-deb --root-owner-group -Zgzip --build "$root" "$out" >/dev/null
)

# A failed build must not leave its instrumented binary beside older packages.
rm -f "$out"/{*.tar.gz,*.deb,SHA256SUMS}
if [ "$pgo" = on ]; then install_with_profile; else step "build" install_binary; fi
[ "$glibc" = system ] || check_portable "$binary"
release=$("$binary" --version | awk 'NR == 1 { print $2 }')
version=$release+git$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S).${commit:0:8}
step "tarball" make_tarball
if command -v dpkg-deb >/dev/null; then
  step "Debian package" make_package
else
  echo "SKIPPED: the Debian package, since dpkg is not installed"
fi
(cd "$out" && sha256sum basalt[-_]* | tee SHA256SUMS)
