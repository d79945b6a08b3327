# shellcheck shell=sh disable=SC2154
# The changes that a restore makes on a host. Needs host/change.sh.

# stop_coordinator: also keeps it from starting at the next boot, until it is installed again.
stop_coordinator() {
  [ ! -e /etc/systemd/system/yard-coordinator.service ] ||
    systemctl --quiet disable --now yard-coordinator
  commit_update coordinator
}

# move_aside DIRECTORY: keeps a coordinator's data directory under a new name, and prints that.
move_aside() {
  kept="${1%/}.old-$(date -u +%Y%m%dT%H%M%SZ)"
  mkdir -p "$state"
  mv -T "${1%/}" "$kept"
  echo "$kept" | tee -a "$state/old-coordinators"
}

# list_backups DIRECTORY
list_backups() {
  for backup in "$1"/*.backup.age; do
    [ ! -f "$backup" ] || echo "$backup"
  done
}

# allowing_incomplete FILE COMMAND...: runs a `yard` command that exits with 74 if a backup lacks
# data. Saves its messages in FILE as JSON lines, and prints them to stderr if it fails otherwise.
allowing_incomplete() {
  message_file="$1"
  shift
  # The bucket may be behind the site's proxy.
  find_site_files coordinator
  if [ -e "$site_environment" ]; then
    while IFS= read -r line; do
      case "$line" in [a-zA-Z]*=*) export "${line?}" ;; esac
    done <"$site_environment"
  fi
  exit_code=0
  : >"$message_file"
  YARD_MESSAGE_FILE="$message_file" "$@" || exit_code=$?
  case "$exit_code" in
    0 | 74) ;;
    *) cat "$message_file" >&2 && exit 1 ;;
  esac
}

# restore_coordinator ARGUMENT...: keeps its messages on the host, where a repeated run finds them
# too. The stored files of the host's old coordinator supplement the backup.
restore_coordinator() {
  old_directory="$(tail -n 1 "$state/old-coordinators" 2>/dev/null || true)"
  [ ! -d "$old_directory" ] || set -- "$@" --copies-from "$old_directory"
  allowing_incomplete "$state/restore-messages" yard coordinator restore --yes "$@"
}

# print_if_listening HOST PORT
print_if_listening() {
  # shellcheck disable=SC2016 # bash expands these.
  ! timeout 3 bash -c ': <"/dev/tcp/$0/$1"' "$1" "$2" 2>/dev/null || echo "$1:$2"
}

# forget_identity ROLE DIRECTORY: lets a daemon join again, with the rest of its data.
forget_identity() {
  if [ "$1" = agent ]; then
    # This kills the node's jobs, which the cluster does not know. The store numbers the old node's
    # reports, and a new node must begin again.
    quietly yard agent uninstall --yes --force >/dev/null
    (cd "$2" && rm -f store identity/lease identity/members identity/arbiters identity/node)
  else
    systemctl stop "yard-$1"
  fi
  rm -f "$2/identity/identity.pem"
}
