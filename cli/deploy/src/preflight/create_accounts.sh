# shellcheck shell=sh
# Creates the accounts that do not exist, each with a home directory, a group of its own, and a
# locked password.
#
# Arguments: [NAME UID]...
set -eu
PATH=$PATH:/usr/sbin:/sbin
homes=/home

create_account() {
  name=$1
  uid=$2
  home=$homes/$name
  # Create the home directory first: once the account exists, no later run would create it. On a
  # shared /home, another node may be creating it concurrently.
  mkdir -p "$homes"
  is_new_home=false
  if [ ! -e "$home" ] && [ ! -L "$home" ]; then
    # The directory appears with its owner, so no run needs to change the owner of an existing one.
    new_home=$(mktemp -d "$homes/.yard-home.XXXXXX")
    chown "$uid:$uid" "$new_home" || { rmdir "$new_home" && exit 1; }
    mv -Tn "$new_home" "$home" || true
    if [ -e "$new_home" ]; then rmdir "$new_home"; else is_new_home=true; fi
  fi
  owner=$(stat -L -c %u "$home")
  if [ "$owner" != "$uid" ]; then
    echo "cannot create the account $name: $home belongs to UID $owner, not $uid" >&2
    exit 1
  fi

  # Without --no-log-init, a large UID makes /var/log/lastlog a huge sparse file.
  set -- --no-log-init --no-create-home --user-group --shell /bin/bash --home-dir "$home"
  # Narrowing the ranges to one value makes the GID equal to the UID.
  if ! getent group "$uid" >/dev/null; then
    for key in UID_MIN UID_MAX GID_MIN GID_MAX; do set -- "$@" --key "$key=$uid"; done
  fi
  useradd "$@" --uid "$uid" -- "$name"
  if $is_new_home; then chgrp -h "$(id -g "$name")" "$home"; fi
}

while [ $# -gt 0 ]; do
  getent passwd "$1" >/dev/null || create_account "$1" "$2"
  shift 2
done
