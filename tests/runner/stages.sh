# Runs the stages of .ci/run and compares their times with their budgets. Sourced after scripts/common.sh.
# shellcheck shell=bash

# Budgets are set for two slow cores. A stage above its budget is reported, but fails only at this multiple, so that a
# busy machine does not fail a correct change.
budget_factor=${DAYMARK_BUDGET_FACTOR:-2}
[[ $budget_factor =~ ^[1-9][0-9]*$ ]] || fail "DAYMARK_BUDGET_FACTOR is \"$budget_factor\": it must be a positive whole number"
stages_dir=$(mktemp -d)
background_pid=''
trap 'end_stages' EXIT

# budgeted MINUTES NAME COMMAND...: runs a stage and adds its row to the final table.
budgeted() {
    local budget=$(($1 * 60)) began=$SECONDS status=0 took remark=''
    stage "${@:2}" || status=$?
    took=$((SECONDS - began))
    if [ "$status" -ne 0 ]; then
        remark="FAILED with exit code $status"
    elif [ "$took" -gt $((budget * budget_factor)) ]; then
        remark="FAILED: more than $budget_factor times its budget; on a slower machine, raise DAYMARK_BUDGET_FACTOR" status=1
    elif [ "$took" -gt "$budget" ]; then
        remark='over budget: make it cheaper, or move a test to tests/long/suites.toml'
    fi
    printf '  %-18s %12s of %2d min  %s\n' "$2" "$(duration "$took")" "$1" "$remark" >>"$stages_dir/table"
    return "$status"
}

# in_background MINUTES NAME COMMAND...: a stage that runs beside the next ones, in a process group of its own.
in_background() {
    # The redirection below happens in the child, which may not have run yet when await_background opens the log.
    : >"$stages_dir/background.log"
    set -m
    (set +m && budgeted "$@") &>"$stages_dir/background.log" &
    background_pid=$!
    set +m
}

# await_background: shows the output of that stage, and returns its status.
await_background() {
    local status=0
    tail --pid "$background_pid" -s 0.1 -n +1 -f "$stages_dir/background.log" >&2
    wait "$background_pid" || status=$?
    background_pid=''
    return "$status"
}

end_stages() {
    local status=$?
    [ -z "$background_pid" ] || { kill -- "-$background_pid" 2>/dev/null && wait "$background_pid"; } || true
    printf '\nStages and their budgets:\n%s\n' "$(cat "$stages_dir/table" 2>/dev/null)"
    rm -rf "$stages_dir"
    if [ "$status" -eq 0 ]; then say "CI passed in $(duration $SECONDS)"; else say "CI FAILED after $(duration $SECONDS)"; fi
}
