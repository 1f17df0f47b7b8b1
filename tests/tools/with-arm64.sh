#!/usr/bin/env bash
# Runs a command for which programs of arm64 start like this machine's, in qemu: with-arm64.sh COMMAND...
# The kernel is told so in a user namespace, which leaves the rest of the machine as it is. Needs root and Linux 6.7.
set -euo pipefail

if [ "${1:-}" = --inside ]; then
    mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
    # Debian's rule. With its flag F, the emulator is also found from another root directory.
    grep '^:' /usr/lib/binfmt.d/qemu-aarch64.conf >/proc/sys/fs/binfmt_misc/register
    exec "${@:2}"
fi

# Only a process outside of the namespace may give it all users, which the tests of the package need.
(
    for _ in {1..1000}; do
        [ "$(readlink /proc/$$/ns/user)" = "$(readlink /proc/self/ns/user)" ] || break
        sleep 0.01
    done
    echo '0 0 65536' >/proc/$$/gid_map && echo '0 0 65536' >/proc/$$/uid_map || kill $$
) &
# The shell gets root's rights by its next exec, once it has a user.
# shellcheck disable=SC2016
exec unshare --user bash -c 'until grep -q . /proc/self/uid_map; do sleep 0.01; done; exec "$@"' bash \
    unshare --mount "$0" --inside "$@"
