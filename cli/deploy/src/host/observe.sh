# shellcheck shell=sh disable=SC2154
# Prints what is installed on a host, as lines of a key and a value. Needs paths.sh.

# print_file KEY PATH: prints a file in hexadecimal, if it exists.
print_file() {
  [ ! -f "$2" ] || echo "$1 $(od -An -v -tx1 "$2" | tr -d ' \n')"
}

print_configurations() {
  print_file lock "$lock"
  for role in coordinator agent portal provider; do
    print_file "$role.config" "/etc/yard/$role.toml"
    print_file "$role.applied" "$state/applied/$role.toml"
  done
  print_file backup_schedule "$backup_schedule"
}

print_programs() {
  if [ -x "$program" ]; then
    installed_checksum="$(checksum "$program")"
    echo "program $installed_checksum"
    echo "program.version $("$program" --version)"
  fi
  for directory in "$programs"/*; do
    [ ! -x "$directory/yard" ] || echo "stored.${directory##*/} yes"
  done
  if [ -s "$state/rollback" ] && read -r previous <"$state/rollback"; then
    echo "rollback $previous"
    echo "rollback.version $("$programs/$previous/yard" --version)"
  fi
  for marker in upgrading destroying; do
    [ ! -e "$state/$marker" ] || echo "$marker yes"
  done
  print_file restoring "$state/restoring"
  print_file restore_messages "$state/restore-messages"
  [ ! -s "$state/last-restore" ] || echo "last_restore $(cat "$state/last-restore")"
  [ ! -e /etc/yard/metadata.nft ] || echo "metadata_rule yes"
  for record in "$state"/pools/*; do
    print_file "pool.${record##*/}" "$record"
  done
}

# print_shims DIRECTORY: the version of each shim that runs a job of the agent with this directory.
# A shim holds its lock, and keeps its program when the agent's is replaced.
print_shims() {
  find /proc/[0-9]*/fd -lname "$(realpath -m "$1")/shims/*/lock" 2>/dev/null |
    while read -r descriptor; do
      process="${descriptor%/fd/*}"
      # Root must not run the program of another user's process.
      if grep -qs '^Uid:.0.0.0.0$' "$process/status" && grep -qsxz shim "$process/cmdline"; then
        echo "shim.${process##*/} $("$process/exe" --version)"
      fi
    done
}

# print_daemon ROLE DIRECTORY FILE: FILE exists in DIRECTORY once the daemon has joined a cluster.
print_daemon() {
  [ ! -e "/etc/systemd/system/yard-$1.service" ] || echo "$1.unit yes"
  [ ! -e "$state/undo/$1" ] || echo "$1.unverified yes"
  [ ! -f "/etc/yard/$1.site.env" ] || echo "$1.site $(checksum "/etc/yard/$1.site.env")"
  [ "$1" != agent ] || print_file agent.members "$2/identity/members"
  [ "$1" != agent ] || print_shims "$2"
  if [ -e "$2/$3" ]; then
    # The private key in the same file stays on the host.
    sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p' "$2/identity/identity.pem" >certificate
    print_file "$1.certificate" certificate
    [ "$1" != coordinator ] || print_file "$1.incarnation" "$2/life"
  fi
  if pid="$(main_pid "$1")"; then
    if [ "$(stat -Lc %d:%i "/proc/$pid/exe")" = "$(stat -c %d:%i "$program")" ]; then
      echo "$1.running $installed_checksum"
    else
      echo "$1.running $(checksum "/proc/$pid/exe")"
      [ "$(stat -Lc %u "/proc/$pid/exe")" != 0 ] || echo "running.$1 $("/proc/$pid/exe" --version)"
    fi
  fi
}

# print_file_checksum NAME: for a file in /etc/yard.
print_file_checksum() {
  [ ! -f "/etc/yard/$1" ] || echo "file.$1 $(checksum "/etc/yard/$1")"
}
