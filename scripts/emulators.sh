# shellcheck shell=bash
# Installs the emulators of cloud storage into the cache directory, for tests/python/client/emulators.py. Source it after lib.sh.

# Exports BASALT_AZURITE, a program for Node.js.
install_azurite() {
  local modules
  require_node && modules=$(npm_install azurite@3.38.0) || return
  export BASALT_AZURITE=$modules/azurite/dist/src/blob/main.js
}

build_fake_gcs() {
  CGO_ENABLED=0 GOGC=600 go build -buildvcs=false -gcflags=all=-dwarf=false -ldflags "-s -w" -o "$1/" .
}

# Exports BASALT_FAKE_GCS.
install_fake_gcs() {
  local version=v1.56.1 sum=h1:K03sAvbLvDz4hAynpCCUqnNRp+ik9JFSvHbkD/wTPOU=
  use_go || return
  export BASALT_FAKE_GCS=$BASALT_CACHE/fake-gcs-server-$version/fake-gcs-server
  build_once "$BASALT_FAKE_GCS" "fake-gcs-server $version" \
    with_go_module "github.com/fsouza/fake-gcs-server@$version" "$sum" build_fake_gcs
}
