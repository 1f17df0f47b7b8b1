#!/usr/bin/env bash
# Generates the stubs in daymarkpb. They are committed, so that users need no protoc; scripts/lint.sh checks them.
#   consumers/go/generate.sh [OUTPUT_DIRECTORY]
set -euo pipefail
out=$(realpath "${1:-$(dirname "${BASH_SOURCE[0]}")}")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. scripts/common.sh

install_go
install_packages protobuf-compiler
plugins=()
for plugin in protobuf/cmd/protoc-gen-go@v1.36.12 grpc/cmd/protoc-gen-go-grpc@v1.6.2; do
    name=${plugin##*/}
    program=$tools_dir/$name/${name%@*}
    [ -x "$program" ] || GOBIN=$tools_dir/$name "$go" install -trimpath "google.golang.org/$plugin"
    plugins+=("--plugin=$program")
done
protoc "${plugins[@]}" -I api/proto --go{,-grpc}_out="module=daymark/bookmarks:$out" daymark/v1/bookmarks.proto
# The version of protoc depends on the distribution, and changes nothing else.
sed -i -E '/^\/\/.*protoc +v[0-9]/d' "$out"/daymarkpb/*.go
