# shellcheck shell=bash
# Helpers for the scripts that run in the virtual machine. This file is prepended to each script.

set -euo pipefail

# scene TEXT...: says what comes now, and when that is.
scene() { printf 'scene at %ss: %s\n' "$(cut -d' ' -f1 /proc/uptime)" "$*"; }

# fail TEXT...: ends the story, with what may explain it.
fail() {
  printf 'FAILED: %s\n' "$*"
  journalctl --no-pager --quiet -n 40 -u 'yard-*' || true
  exit 1
}

# await WHAT COMMAND...: waits until a command succeeds.
await() {
  local what="$1" end=$((SECONDS + 180))
  shift
  until "$@" >/tmp/await.log 2>&1; do
    [ "$SECONDS" -lt "$end" ] || fail "it never came about: $what: $(tail -n 5 /tmp/await.log)"
    sleep 1
  done
}

# run_as_user LINE USER: runs commands of the page from standard input, as a user.
run_as_user() {
  local line="$1" user="$2" commands
  commands="$(cat)"
  scene "line $line of the page, as $user"
  printf '  $ %s\n' "${commands//$'\n'/$'\n  $ '}"
  if [ "$user" = root ]; then
    (cd /story && bash -euo pipefail -c "$commands") || fail "line $line of the page"
  else
    runuser -l "$user" -c "set -euo pipefail; $commands" || fail "line $line of the page"
  fi
}

# ends JOB CODE [TIME]: the job ends so, within 3 minutes or this time.
ends() {
  local code=0
  yard wait "$1" --timeout "${3:-3m}" || code=$?
  [ "$code" = "$2" ] || fail "job $1 ended with $code, not $2: $(yard logs "$1" --prepare 2>&1)"
}

# says TEXT COMMAND...: waits until what a command prints has the text.
says() {
  local text="$1"
  shift
  # shellcheck disable=SC2016 # the inner shell expands it
  await "$* says $text" bash -c 'text="$1"; shift; "$@" 2>&1 | grep -qF -- "$text"' _ "$text" "$@"
}

# until_there FILE: shell that waits for a file.
until_there() { echo "until [ -e $1 ]; do sleep 0.2; done"; }

# cut_off, mend: nothing goes to the NFS server or comes from it, without a word; all does again.
cut_off() {
  nft add table inet cut
  nft add chain inet cut input '{ type filter hook input priority -10; policy accept; }'
  nft add rule inet cut input tcp dport 2049 drop
  nft add rule inet cut input tcp sport 2049 drop
}
mend() { nft delete table inet cut; }
