#!/usr/bin/env bash
# Reports which of the accounts in $TEST_LOGINS, one per line, this node lacks. Also reports the
# first directory above the agent's files that this account cannot enter.
set -euo pipefail

directory=$YARD_LOG_DIR
closed=
while [ -n "$directory" ]; do
  [ -x "$directory" ] || closed=$directory
  directory=${directory%/*}
done
[ -z "$closed" ] || echo "closed_directory $closed"

# A directory service may be slow or down. That must not fail the job.
while IFS= read -r login; do
  [ -n "$login" ] || continue
  [ "$SECONDS" -lt 20 ] || exit 0
  status=0
  timeout 10 id -u -- "$login" >/dev/null 2>&1 || status=$?
  case $status in
    0) ;;
    1) echo "no_account $login" ;;
    *) exit 0 ;;
  esac
done <<<"${TEST_LOGINS:-}"
echo accounts_checked
