#!/bin/sh
# Serves one SSH connection on stdin and stdout, inside a job. Arguments: LOGIN PUBLIC_KEY...
fail() {
  echo "yard ssh: $1" >&2
  exit 1
}
sshd=$(PATH=$PATH:/usr/sbin:/usr/local/sbin && command -v sshd) ||
  fail "the job has no sshd; install openssh-server on the node, or in the job's image"
user=$(id -un)
[ "${1:-$user}" = "$user" ] || fail "the job runs as $user, not as $1; use ssh -l $user"
shift
[ "$(id -u)" != 0 ] || mkdir -p /run/sshd
for sftp in /usr/lib/openssh /usr/libexec/openssh /usr/lib/ssh "${sshd%/*}/../libexec"; do
  [ -x "$sftp/sftp-server" ] && break
done

files=$(mktemp -d "$YARD_JOB_TEMP/.ssh-XXXXXX") || exit 1
trap 'rm -rf "$files"' EXIT
printf '%s\n' "$@" >"$files/keys"
ssh-keygen -q -t ed25519 -N '' -f "$files/host" </dev/null || exit 1

# sshd clears the environment. It may have secrets, so it is kept in an unlinked file in memory.
session=$(mktemp /dev/shm/yard-ssh-XXXXXX) || exit 1
exec 8>"$session"
rm "$session"
unset TERM
export PWD
export -p >&8
cat >&8 <<'END'
cd "$PWD" || exit 1
[ -z "$SSH_ORIGINAL_COMMAND" ] || exec "$SHELL" -c "$SSH_ORIGINAL_COMMAND"
exec "$SHELL"
END

"$sshd" -i -e -f /dev/null -h "$files/host" -o "AuthorizedKeysFile=\"$files/keys\"" \
  -o StrictModes=no -o "AllowUsers=$user" -o AuthenticationMethods=publickey -o LogLevel=FATAL \
  -o "Subsystem=sftp $sftp/sftp-server" -o "ForceCommand=exec /bin/sh /proc/$$/fd/8"
