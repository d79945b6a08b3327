# shellcheck shell=sh disable=SC2154
# log_in [--user=NAME]: makes later `yard` commands of this script act as an administrator.
log_in() {
  export XDG_CONFIG_HOME="$work.login"
  yard coordinator login "$@" 2>login.log && return
  # An upgrade backs up the old cluster with its own program. Before version 0.16, only the
  # coordinator's account could read its keys.
  if grep -q 'belongs to uid' login.log; then
    owner="$(systemctl show --property User --value yard-coordinator)"
    install -d -m 700 -o "$owner" "$XDG_CONFIG_HOME"
    setpriv --reuid "$owner" --regid "$(id -g "$owner")" --clear-groups \
      yard coordinator login "$@" 2>login.log && chown -hR root: "$XDG_CONFIG_HOME" && return
  fi
  cat login.log >&2
  exit 1
}
