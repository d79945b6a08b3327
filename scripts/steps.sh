# shellcheck shell=bash
# Timed steps and the linted build, for scripts/check, scripts/test and .ci/run. Source it after
# scripts/lib.sh.

set -euo pipefail

# The outermost script creates the log of steps, and reports it.
if [ -z "${YARD_STEPS:-}" ]; then
  mkdir -p target
  YARD_STEPS="$(mktemp -d "$PWD/target/steps.XXXXXX")"
  export YARD_STEPS
  owns_steps=yes
  trap 'rm -rf "$YARD_STEPS"' EXIT
fi
touch "$YARD_STEPS/times" "$YARD_STEPS/failures"

# step MINUTES NAME COMMAND...: runs a command or an exported function without input, and records
# its time and whether it failed. The time limit only catches hangs. Sets $status.
step() {
  local minutes="$1" name="$2" began=$SECONDS what TIMEFORMAT="%0R %0U %0S $2"
  shift 2
  minutes=$((minutes + ${waiting_minutes:-0}))
  say "$name"
  status=0
  # Without a subshell, `time` would include the CPU time of background jobs that finish meanwhile.
  (time timeout --foreground --kill-after=10s "${minutes}m" bash -euo pipefail -c '"$@"' step "$@" \
    </dev/null 2>&3 3>&-) 3>&2 2>>"$YARD_STEPS/times" || status=$?
  case "$status" in
    0) what="passed in $((SECONDS - began)) s" ;;
    124 | 137) what="took longer than $minutes minutes" ;;
    *) what="failed with status $status" ;;
  esac
  say "$name: $what"
  if [ "$status" != 0 ]; then echo "  $name: $what" >>"$YARD_STEPS/failures"; fi
}

# in_background FUNCTION: runs steps on the CPU time that the others leave, or at $niceness.
in_background() {
  (
    [ "${niceness:-}" = 0 ] || renice "${niceness:-19}" "$BASHPID" >/dev/null
    # These steps can get almost no CPU time until the build and the tests are over.
    waiting_minutes=60
    "$1"
  ) >"$YARD_STEPS/$1.log" 2>&1 &
  background+=("$!:$1")
}
background=()

# finish: waits for the background steps and prints their output. The outermost script then prints
# the time of every step, and fails if any of them did.
finish() {
  local job wall user system name
  for job in "${background[@]}"; do
    say "waiting for the ${job#*:} steps"
    wait "${job%:*}" || echo "  ${job#*:}: stopped early" >>"$YARD_STEPS/failures"
    cat "$YARD_STEPS/${job#*:}.log"
  done
  if [ -z "${owns_steps:-}" ]; then return; fi
  printf '%6s %6s %6s  %s\n' wall user system "step (seconds; $SECONDS in all)" >&2
  while read -r wall user system name; do
    printf '%6s %6s %6s  %s\n' "$wall" "$user" "$system" "$name" >&2
  done <"$YARD_STEPS/times"
  if [ -s "$YARD_STEPS/failures" ]; then
    die "these steps failed:"$'\n'"$(cat "$YARD_STEPS/failures")"
  fi
  say "all steps passed"
}

# lint_while_building: cargo compiles the workspace with clippy from now on, so that linting needs
# no build of its own. Lints do not stop the build; `lints` reports them.
lint_while_building() {
  if ! clippy-driver --version >/dev/null 2>&1; then return; fi
  export RUSTC_WORKSPACE_WRAPPER="$PWD/scripts/rustc-for-tests" CLIPPY_ARGS=--cap-lints=warn
}

# lints CARGO_BUILD_ARGUMENT...: fails on any warning of clippy or rustc. Cargo repeats the warnings
# of crates that are already built.
lints() {
  [[ "${RUSTC_WORKSPACE_WRAPPER:-}" = */rustc-for-tests ]] ||
    die "clippy is missing; run: rustup component add clippy"
  local output
  output="$(cargo build --quiet "$@" 2>&1)" || output+=$'\nthe build failed'
  [ -z "$output" ] || die "fix these warnings:"$'\n'"$output"
}

# run_tests NEXTEST_ARGUMENT...: runs the tests that match $filter. Without root, those that need it
# are reported as skipped; CI fails instead. They are selected by name, since the slow tier also
# runs ignored tests.
run_tests() {
  local selected="${filter:-all()}"
  if [ "$(id -u)" != 0 ] && [ "${CI:-}" != true ]; then
    say "not root: skipping the tests that need namespaces, mounts or cgroups"
    selected="($selected) and not test(/_as_root\$|^(faults|images|multi_host|training|volumes)::/)"
  fi
  cargo nextest run --cargo-quiet --filterset "$selected" "$@"
}

# try_quickstart: the README's command, with a temporary home.
try_quickstart() {
  local home
  home="$(mktemp -d)"
  XDG_CONFIG_HOME="$home/config" XDG_DATA_HOME="$home/data" scripts/quickstart
  rm -rf "$home"
}

export -f say die try_quickstart lints run_tests
