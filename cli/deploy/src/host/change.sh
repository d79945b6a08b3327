# shellcheck shell=sh disable=SC2154
# The changes that a deployment makes on a host. Needs paths.sh, and is run with `set -e`.

# prepare_upload: deletes the uploads of interrupted deployments.
prepare_upload() {
  mkdir -p "$programs" "$state"
  chmod 700 "$state"
  rm -rf "$programs"/.upload-*
}

# unpack UPLOAD SHA256 PATH: decompresses and verifies a program.
unpack() {
  gzip -dc <"$1" >"$1.unpacked"
  [ "$(checksum "$1.unpacked")" = "$2" ] || { echo "the upload is damaged" >&2 && exit 1; }
  chmod 755 "$1.unpacked"
  mkdir -p "${3%/*}"
  mv "$1.unpacked" "$3"
  rm "$1"
}

# copy_program FROM TO: replaces TO in one step, even if it is running.
copy_program() {
  install -D -m 755 "$1" "$2.part"
  mv "$2.part" "$2"
}

# store_program PATH: keeps a copy of a program, and prints its SHA-256.
store_program() {
  stored_checksum="$(checksum "$1")"
  [ -x "$programs/$stored_checksum/yard" ] ||
    copy_program "$1" "$programs/$stored_checksum/yard"
  echo "$stored_checksum"
}

# program_of ROLE: the path of the program that a daemon runs, or would run.
program_of() {
  # Root runs stored programs, so one that the daemon's account could have written is never used.
  if pid="$(main_pid "$1")" && [ "$(stat -Lc %u "/proc/$pid/exe")" = 0 ]; then
    echo "/proc/$pid/exe"
  else
    echo "$program"
  fi
}

# save_rollback_program ROLE: keeps this daemon's program for `--rollback`. If an earlier upgrade has
# not finished, the program before that one is kept instead.
save_rollback_program() {
  if [ ! -e "$state/upgrading" ] && [ -e "$(program_of "$1")" ]; then
    store_program "$(program_of "$1")" >"$state/rollback"
    touch "$state/upgrading"
  fi
}

# finish_upgrade [SHA256]: deletes the stored programs except this one and the one for `--rollback`.
finish_upgrade() {
  rm -rf "$state/upgrading" "$programs"/.upload-*
  previous="$(cat "$state/rollback" 2>/dev/null || true)"
  for directory in "$programs"/*; do
    case "${directory##*/}" in "$1" | "$previous") ;; *) rm -rf "$directory" ;; esac
  done
}

# write_file PATH MODE: replaces a file with stdin. An existing file keeps its owner and mode.
write_file() {
  mkdir -p "${1%/*}"
  if [ -e "$1" ]; then cp -p "$1" "$1.part"; else install -m "$2" /dev/null "$1.part"; fi
  cat >"$1.part"
  mv "$1.part" "$1"
}

# quietly COMMAND...: prints the messages of a command only if it fails.
quietly() {
  if ! "$@" 2>messages; then
    cat messages >&2
    return 1
  fi
}

# install_daemon ROLE SHA256 [FLAG...]
install_daemon() {
  installer="$programs/$2/yard" installed_role="$1"
  shift 2
  rm -f "$state/destroying"
  quietly "$installer" "$installed_role" install "$@"
}

# chown_to_daemon ROLE PATH: makes a file private to the account of an installed daemon.
chown_to_daemon() {
  account="$(systemctl show --property User --value "yard-$1")"
  chown "${account:-root}:" "$2"
  chmod 600 "$2"
}

# print_log ROLE: the last messages of a daemon.
print_log() {
  journalctl --quiet --no-pager --output cat --lines 12 --unit "yard-$1" >&2 || true
}

# restart_daemon ROLE
restart_daemon() {
  # A node is marked Lost if its agent is disconnected for two minutes.
  if [ "$1" = agent ]; then seconds=45; else seconds=330; fi
  if ! timeout "$seconds" systemctl restart "yard-$1" 2>/dev/null; then
    echo "yard-$1 has failed to start:" >&2
    print_log "$1"
    return 1
  fi
  # An agent starts its shims from the installed file, so that must remain the agent's program.
  if [ "$1" != agent ] && pid="$(main_pid agent)" &&
    [ "$(checksum "/proc/$pid/exe")" != "$(checksum "$program")" ]; then
    copy_program "/proc/$pid/exe" "$program"
  fi
}

# stop_daemon ROLE
stop_daemon() { ! main_pid "$1" >/dev/null || systemctl stop "yard-$1"; }

# check_stable ROLE PID: fails unless the daemon still has this pid.
check_stable() {
  if [ "$(main_pid "$1")" != "$2" ]; then
    echo "yard-$1 has exited soon after its start:" >&2
    print_log "$1"
    return 1
  fi
}

# save_undo_state ROLE PATH...: saves a daemon's program and these files, for undo_update.
save_undo_state() {
  undo="$state/undo/$1"
  if [ ! -e "$undo" ]; then
    mkdir -p "$undo/files"
    [ ! -e "$(program_of "$1")" ] || store_program "$(program_of "$1")" >"$undo/program"
  fi
  shift
  for path; do
    if ! grep -qsxF "$path" "$undo/paths"; then
      [ ! -e "$path" ] || cp -p "$path" "$undo/files/$(echo "$path" | tr / _)"
      echo "$path" >>"$undo/paths"
    fi
  done
}

# undo_update ROLE
undo_update() {
  undo="$state/undo/$1"
  touch "$undo/paths"
  find_site_files "$1"
  while read -r path; do
    copy="$undo/files/$(echo "$path" | tr / _)"
    if [ -e "$copy" ]; then mkdir -p "${path%/*}" && cp -p "$copy" "$path"; else rm -f "$path"; fi
  done <"$undo/paths"
  if grep -qxF "$site_drop_in" "$undo/paths"; then reload_site_files; fi
  previous="$(cat "$undo/program" 2>/dev/null || true)"
  # If the previous state does not start either, the next run must be free to replace it.
  rm -r "$undo"
  if [ -n "$previous" ]; then
    install_daemon "$1" "$previous"
    restart_daemon "$1"
  fi
}

# commit_update ROLE
commit_update() { rm -rf "$state/undo/$1"; }

# undo_on_failure ROLE: undoes the update if the script fails from here on.
undo_on_failure() {
  failing_role="$1"
  trap '[ $? = 0 ] || undo_after_failure' EXIT
}

undo_after_failure() {
  undo_update "$failing_role"
  echo "the change was undone" >&2
  exit 1
}

# back_up PATH COUNT PROGRAM [FLAG...]: saves a backup before an upgrade, and prints its path. If PATH
# exists, the name gets the time. Keeps this many of the backups that it has saved.
back_up() {
  mkdir -p "$state" "${1%/*/*}"
  [ -d "${1%/*}" ] || mkdir -m 700 "${1%/*}"
  touch "$state/backups"
  latest="$(tail -n 1 "$state/backups")"
  case "$latest" in
    "${1%.backup}"*) if is_of_this_upgrade "$latest"; then echo "$latest" && return; fi ;;
  esac
  backup="$1"
  [ ! -e "$backup" ] || backup="${1%.backup}-$(date -u +%Y%m%dT%H%M%SZ).backup"
  (saver="$3" && shift 3 && quietly "$saver" cluster snapshot save "$backup" "$@")
  echo "$backup" | tee -a "$state/backups"
  # An unfinished upgrade keeps its way back, however many programs are tried.
  head -n "-$2" "$state/backups" | while read -r old; do
    if is_of_this_upgrade "$old"; then echo "$old"; else rm -f "$old"; fi
  done >kept_backups
  tail -n "$2" "$state/backups" >>kept_backups
  write_file "$state/backups" 600 <kept_backups
}

is_of_this_upgrade() { [ -n "$(find "$1" -newer "$state/upgrading" 2>/dev/null)" ]; }

# write_backup_schedule: replaces the schedule with stdin, if that differs. A change causes a backup.
write_backup_schedule() {
  cat >schedule
  if [ ! -e "$backup_schedule" ] || [ "$(checksum schedule)" != "$(checksum "$backup_schedule")" ]; then
    write_file "$backup_schedule" 644 <schedule
  fi
}

begin_removal() { mkdir -p "$state" && touch "$state/destroying"; }

# list_daemon_files ROLE: prints the paths that uninstall_daemon would delete and keep.
list_daemon_files() {
  quietly yard "$1" uninstall --purge --dry-run
  old_data_directories "$1" | sed "s/.*/  delete  Trainyard's files in &/"
}

# list_existing PATH...
list_existing() {
  for path; do
    if [ -e "$path" ] || [ -L "$path" ]; then echo "  delete  $path"; fi
  done
}

# list_service_files ROLE: prints the unit and the other system files that uninstall_daemon deletes.
list_service_files() {
  find_site_files "$1"
  list_existing "/etc/systemd/system/yard-$1.service" "/etc/yard/$1.started" \
    "/etc/systemd/system/multi-user.target.wants/yard-$1.service" \
    "$site_drop_in" "$site_environment" "$site_ca"
  [ "$1" != agent ] || list_existing /etc/systemd/logind.conf.d/50-yard.conf
  [ "$1" != coordinator ] || list_existing /etc/systemd/system/yard-bucket-credentials.socket \
    /etc/systemd/system/yard-bucket-credentials@.service \
    /etc/systemd/system/multi-user.target.wants/yard-bucket-credentials.socket
}

# list_remaining_files: prints what remove_metadata_rule and remove_remaining_files delete.
list_remaining_files() {
  [ ! -e /etc/yard/metadata.nft ] ||
    list_existing /etc/systemd/system/yard-metadata.service /etc/yard/metadata.nft \
      /etc/systemd/system/*.wants/yard-metadata.service
  remaining_files | while IFS= read -r remaining; do list_existing "$remaining"; done
}

# old_data_directories ROLE: the directories that restores have moved aside. They have the CA keys.
old_data_directories() {
  if [ "$1" != coordinator ] || [ ! -e "$state/old-coordinators" ]; then return 0; fi
  while IFS= read -r directory; do
    [ ! -d "$directory/identity" ] || echo "$directory"
  done <"$state/old-coordinators"
}

# uninstall_daemon ROLE UNINSTALLER PATH...: deletes a daemon with its data, and these files. Prints
# the paths that are kept. UNINSTALLER is a program that spares foreign files; if it is empty, the
# data is kept.
uninstall_daemon() {
  removed_role="$1" uninstaller="$2"
  shift 2
  remove_site_files "$removed_role"
  if [ "$removed_role" = agent ]; then force=--force; else force=; fi
  if [ -n "$uninstaller" ]; then
    old_data_directories "$removed_role" | while IFS= read -r directory; do
      # Without the host's configuration, the reset spares the current coordinator's keys.
      printf 'folder = "%s"\n' "$directory" >old.toml
      quietly "$uninstaller" coordinator reset --config old.toml --yes
    done
    quietly "$uninstaller" "$removed_role" uninstall --purge --yes $force
    rm -f "$@"
    return
  elif command -v yard >/dev/null; then
    quietly yard "$removed_role" uninstall --yes $force
  elif [ -e "/etc/systemd/system/yard-$removed_role.service" ]; then
    echo "$program is missing; copy yard there" >&2 && exit 1
  fi
  echo "  kept    the $removed_role's configuration and data: to delete them, set \`program\` in" \
    "the file to a current build for this host, and run the command again"
}

# remove_metadata_rule: removes the firewall rule of `provider install --restrict-metadata`.
remove_metadata_rule() {
  [ -e /etc/yard/metadata.nft ] || return 0
  systemctl --quiet disable --now yard-metadata || true
  nft delete table inet yard_metadata 2>/dev/null || true
  rm -f /etc/systemd/system/yard-metadata.service /etc/yard/metadata.nft
  systemctl daemon-reload
}

# remaining_files: prints the paths of Trainyard that belong to no single daemon.
remaining_files() {
  ! grep -qs '^# Written by yard deploy' "$backup_schedule" || echo "$backup_schedule"
  # `yard ROLE install` records the checksum of each py-spy and uv that it installs.
  for name in py-spy uv; do
    companion="${program%/*}/$name" record="${program%/*}/.$name.yard"
    if [ -f "$companion" ] && [ ! -L "$companion" ] &&
      grep -qsxF "$(checksum "$companion")" "$record"; then
      echo "$companion"
    fi
    echo "$record"
  done
  printf '%s\n' "$program" "$programs" "$state"
}

# remove_remaining_files: after all daemons are uninstalled.
remove_remaining_files() {
  remaining_files | while IFS= read -r path; do rm -rf "$path"; done
  rmdir /etc/yard /var/lib/yard /run/yard /run/yard-secrets-* 2>/dev/null || true
  # Removing this mount point would unmount it for the jobs of another agent, as of `yard dev`.
  grep -qs ' /run/yard-checkpoint ' /proc/[0-9]*/mountinfo ||
    rmdir /run/yard-checkpoint 2>/dev/null || true
}
