#!/usr/bin/env bash
# Builds a tarball and a Debian package of the last commit into target/dist. The binary comes from `cargo install`, with
# link-time optimization and RocksDB compiled in, so it depends on nothing in the checkout or the cache.
set -euo pipefail
cd "$(dirname "$0")/.."
export BASALT_ROCKSDB=source
. scripts/lib.sh
scripts/deps.sh dist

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

install_binary() {
  # RocksDB computes checksums in software unless it is compiled for these instructions.
  [ "$(uname -m)" != x86_64 ] || export RUSTFLAGS="${RUSTFLAGS:-} -Ctarget-cpu=x86-64-v2 -Ctarget-feature=+pclmulqdq"
  CARGO_BUILD_BUILD_DIR=$BASALT_CACHE/dist RUSTC_WORKSPACE_WRAPPER='' cargo install --locked --git "file://$BASALT_ROOT" \
    --rev "$commit" --profile dist --root "$out/install" --target-dir "$BASALT_CACHE/dist" basalt
}

# Copies the manual, the monitoring files and the licences into a directory.
add_documents() (
  mkdir -p "$1"
  cd "$work/source"
  cp -r README.md CHANGELOG.md LICENSE docs monitoring "$1"
  {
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
  install -D -m 644 -t "$root/etc/basalt" config/*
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

step "cargo install" install_binary
release=$("$binary" --version | awk 'NR == 1 { print $2 }')
version=$release+git$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S).${commit:0:8}
rm -f "$out"/*.tar.gz "$out"/*.deb
step "tarball" make_tarball
if command -v dpkg-deb >/dev/null; then
  step "Debian package" make_package
else
  echo "SKIPPED: the Debian package, since dpkg is not installed"
fi
(cd "$out" && sha256sum basalt[-_]* | tee SHA256SUMS)
