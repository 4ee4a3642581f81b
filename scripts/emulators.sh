# shellcheck shell=bash
# Installs the emulators of cloud storage into the cache directory, for tests/python/client/emulators.py. Source it after lib.sh.

# Exports BASALT_AZURITE, and BASALT_NODE to run it: Azurite needs a newer Node.js than distributions have.
install_azurite() {
  local version=3.37.0 node_version=22.22.3 modules
  local programs=$BASALT_CACHE/nodejs-$node_version/bin
  if ! conda_install nodejs "$node_version"; then
    echo "basalt: failed to install Node.js $node_version for Azurite, which needs micromamba, mamba or conda" >&2
    return 1
  fi
  modules=$(PATH=$programs:$PATH npm_install "azurite@$version")
  export BASALT_NODE=$programs/node BASALT_AZURITE=$modules/azurite/dist/src/blob/main.js
}

build_fake_gcs() {
  CGO_ENABLED=0 GOGC=600 go build -buildvcs=false -gcflags=all=-dwarf=false -ldflags "-s -w" -o "$1/" .
}

# Exports BASALT_FAKE_GCS.
install_fake_gcs() {
  local version=v1.56.1 sum=h1:K03sAvbLvDz4hAynpCCUqnNRp+ik9JFSvHbkD/wTPOU=
  if ! use_go; then
    echo "basalt: failed to build fake-gcs-server: Go is not installed (https://go.dev/dl)" >&2
    return 1
  fi
  export BASALT_FAKE_GCS=$BASALT_CACHE/fake-gcs-server-$version/fake-gcs-server
  build_once "$BASALT_FAKE_GCS" "fake-gcs-server $version" \
    with_go_module "github.com/fsouza/fake-gcs-server@$version" "$sum" build_fake_gcs
}
