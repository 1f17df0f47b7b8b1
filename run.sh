#!/usr/bin/env bash
# Builds Daymark and starts one member on 127.0.0.1:2379, with its data in ./default.etcd. Installs what the build needs.
# Arguments go to the member: ./run.sh --data-dir /var/lib/daymark
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/scripts/common.sh"

prepare_build
# shellcheck disable=SC2119  # The arguments are for the member.
(cd "$here" && build_program)
say "starting a member; stop it with Ctrl-C"
exec "$CARGO_TARGET_DIR/release/daymark" "$@"
