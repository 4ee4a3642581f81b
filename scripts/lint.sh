#!/usr/bin/env bash
# Lints every C++, Go, JavaScript, Python and shell file that lint-exempt.txt does not list, and type-checks JavaScript
# and Python files other than tests.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

shellcheck_version=0.11.0
npm_packages=(@biomejs/biome@2.6.13 typescript@7.1.2 uplot@1.6.32)
exempt=scripts/lint-exempt.txt

lint_shell() {
  local shellcheck=$BASALT_CACHE/shellcheck-$shellcheck_version/bin/shellcheck
  if ! conda_install shellcheck "$shellcheck_version"; then
    scripts/deps.sh shellcheck
    shellcheck=shellcheck
    echo "lint: using the system's shellcheck, since conda-forge's $shellcheck_version is not available"
  fi
  "$shellcheck" --external-sources "$@"
}

lint_python() {
  local tools file sources=()
  tools=$(python_environment scripts/lint-requirements.txt)
  "$tools/bin/ruff" check --quiet --no-cache "$@"
  for file in "$@"; do
    [[ /$file == */tests/* || /$file == */test_*.py ]] || sources+=("$file")
  done
  if [ ${#sources[@]} -gt 0 ]; then
    "$tools/bin/mypy" --strict --follow-imports=silent --cache-dir "$BASALT_TARGET_DIR/mypy" "${sources[@]}"
  fi
}

# clang-tidy needs minutes for RocksDB's headers, so a file that has passed is checked again only if an input has changed.
lint_cpp() {
  local tools manifest rocksdb command inputs file passed
  tools=$(python_environment scripts/lint-requirements.txt)
  manifest=$(cargo metadata --format-version 1 --filter-platform "$(rustc --print host-tuple)" |
    grep -o '"manifest_path":"[^"]*/librocksdb-sys-[^"]*' | cut -d'"' -f4)
  rocksdb=$(dirname "$manifest")/rocksdb
  command=("$tools/bin/clang-tidy" --quiet -- -std=c++23 -Wall -Wextra -isystem "$rocksdb/include" -isystem "$rocksdb")
  # The command's paths include the versions of the tool and of RocksDB.
  inputs=$(
    echo "${command[*]}" && c++ --version &&
      git ls-files -z --cached --others --exclude-standard '*.clang-tidy' '*.h' '*.hpp' | xargs -0 sha256sum
  )
  mkdir -p "$BASALT_CACHE/clang-tidy"
  for file; do
    passed=$BASALT_CACHE/clang-tidy/$(cat - "$file" <<<"$inputs $file" | sha256sum | cut -d' ' -f1)
    [ -e "$passed" ] || "${command[0]}" "$file" "${command[@]:1}"
    touch "$passed"
  done
}

# Also checks that the console's copy of uPlot is that of the package.
lint_javascript() {
  local tools file
  if ! require_node; then
    echo "SKIPPED: biome and tsc, since Node.js is missing or too old"
    return
  fi
  tools=$(npm_install "${npm_packages[@]}")
  "$tools/.bin/biome" lint --error-on-warnings "$@"
  "$tools/.bin/tsc" --noEmit --allowJs --checkJs --strict --allowUmdGlobalAccess --target es2022 --module es2022 \
    --lib es2022,dom "$@" pd/console/types.d.ts "$tools/uplot/dist/uPlot.d.ts"
  for file in uPlot.iife.min.js uPlot.min.css; do
    cmp "pd/console/uplot/$file" "$tools/uplot/dist/$file"
  done
}

# vet DIRECTORY [FLAG...]: go vet takes whole packages, so its findings in exempt files are dropped.
vet() {
  local directory=$1 output line failed=0
  shift
  output=$(cd "$directory" && go vet "$@" . 2>&1) && return
  while read -r line; do
    case $line in
      '#'* | 'go: downloading '* | *'build constraints exclude all Go files'*) continue ;;
    esac
    line=${line#./}
    if ! grep -qxF "$directory/${line%%:*}" "$exempt"; then
      echo "$directory: $line" >&2
      failed=1
    fi
  done <<<"$output"
  return "$failed"
}

lint_go() {
  local unformatted directories directory module
  if ! use_go; then
    echo "SKIPPED: gofmt and go vet, since Go is missing or too old"
    return
  fi
  unformatted=$(gofmt -l "$@")
  if [ -n "$unformatted" ]; then
    echo "lint: run gofmt -w on: $unformatted" >&2
    return 1
  fi
  mapfile -t directories < <(dirname "$@" | sort -u)
  for directory in "${directories[@]}"; do
    vet "$directory"
    # Files with the tag `newest` build against the dependencies of newest.mod.
    module=$(dirname "$(cd "$directory" && go env GOMOD)")
    [ ! -f "$module/newest.mod" ] || vet "$directory" -tags newest -modfile "$module/newest.mod"
  done
}

files=$(git -c core.quotePath=false ls-files --cached --others --exclude-standard | grep -vxFf "$exempt")
shell=() python=() go=() cpp=() javascript=()
while read -r file; do
  [ -f "$file" ] || continue
  case $file in
    *.sh) shell+=("$file") ;;
    *.py) python+=("$file") ;;
    *.cc) cpp+=("$file") ;;
    pd/console/uplot/*) ;;
    *.js) javascript+=("$file") ;;
    *.go) go+=("$file") ;;
    *)
      [ -x "$file" ] || continue
      case $(head -n 1 "$file" | tr -d '\0') in
        '#!'*python*) python+=("$file") ;;
        '#!'*sh) shell+=("$file") ;;
      esac
      ;;
  esac
done <<<"$files"

[ ${#shell[@]} -eq 0 ] || lint_shell "${shell[@]}"
[ ${#python[@]} -eq 0 ] || lint_python "${python[@]}"
[ ${#go[@]} -eq 0 ] || lint_go "${go[@]}"
[ ${#cpp[@]} -eq 0 ] || lint_cpp "${cpp[@]}"
[ ${#javascript[@]} -eq 0 ] || lint_javascript "${javascript[@]}"
echo "lint: ${#shell[@]} shell, ${#python[@]} Python, ${#javascript[@]} JavaScript, ${#cpp[@]} C++ and ${#go[@]} Go files"
