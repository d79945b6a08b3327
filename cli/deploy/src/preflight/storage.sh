# shellcheck shell=sh disable=SC2154
# Describes the daemons' directories, one "KEY VALUE" per line. Needs the functions of facts.sh.
#
# Arguments: DIRECTORY... The variables agent_markers and agent_names have lists of relative paths.

# is_expected_mount DIRECTORY: whether fstab or an enabled unit mounts a file system there.
is_expected_mount() {
  findmnt --fstab --mountpoint "$1" >/dev/null ||
    [ "$(systemctl is-enabled "$(systemd-escape --path --suffix=mount "$1")")" = enabled ]
}

# list_taken_names DIRECTORY: prints the foreign entries that a new agent would write to.
list_taken_names() {
  for relative in $agent_markers; do
    [ ! -e "$1/$relative" ] || return 0
  done
  for relative in $agent_names; do
    entry="$1/${relative%/}"
    # Another user's directory is foreign even if it is empty.
    if [ -d "$entry" ] && [ "$relative" != "${relative%/}" ] &&
      [ "$(stat -L -c %u "$entry")" = "$(id -u)" ]; then
      [ -z "$(find "$entry/" -mindepth 1 -maxdepth 1 ! -name lost+found -print -quit)" ] ||
        echo "$entry"
    elif [ -e "$entry" ] || [ -L "$entry" ]; then
      echo "$entry"
    fi
  done
}

for configured; do
  echo "storage $configured"
  [ ! -e "$configured/identity/identity.pem" ] || echo storage_certificate
  [ ! -e "$configured/identity/node" ] || echo storage_node
  list_taken_names "${configured%/}" | sed 's/^/storage_taken /'
  # A symbolic link may lead to a disk that is missing.
  ancestor=$(readlink -m "$configured")
  echo "storage_target $ancestor"
  directory_facts storage_file_system "$ancestor"
  nearest=$ancestor
  while [ ! -d "$nearest" ]; do nearest=$(dirname "$nearest"); done
  [ -n "$(ls -A "$nearest")" ] || echo storage_empty
  while [ "${ancestor:-/}" != / ] && ! findmnt --mountpoint "$ancestor" >/dev/null; do
    if is_expected_mount "$ancestor"; then echo "storage_unmounted $ancestor"; fi
    ancestor=$(dirname "$ancestor")
  done
  echo "storage_mount $ancestor"
done 2>/dev/null
