#!/usr/bin/env bash
# Servers of volumes stand still while jobs use them: that is told, and nobody else is in their way.

set -euo pipefail

# is_heard: whether the node is in touch, whatever its mounts wait for.
is_heard() {
  yard node show head -o json | python3 -c '
import json, sys
node = json.load(sys.stdin)
assert node["state"] == "Up" and node["silent_ms"] < 15000, node
'
}
# lines FILE: it has each line that was written, in order.
lines() { diff <(seq "$(tail -n 1 "$1")") "$1" >/dev/null || fail "$1 lacks lines"; }

scene "jobs, and people of this machine, use the same shares"
mkdir /mnt/people
mount -t nfs -o nosuid,nodev,vers=3 "$here:/srv/nfs" /mnt/people
write="until [ -e /tmp/gate/end ]; do n=\$((n + 1)); echo \$n | tee -a nfs4/ann-nfs4/n >>smb/n
  sleep 0.3; done"
survivor="$(with "nfs4 smb" "set -e; n=0; $write")"
reader="$(with nfs4 "touch /tmp/gate/reader; while ls nfs4/ann-nfs4 >/dev/null; do :; done")"
writer="$(with nfs3 "touch /tmp/gate/writer
  while head -c 20M /dev/zero >nfs3/ann-nfs4/zeros; do :; done")"
rm -f /srv/little/x
yard mount create alone nfs "$here:/srv/little" -O version=3
loner="$(with alone "touch /tmp/gate/loner
  while head -c 500K /dev/zero | tee alone/a >alone/b; do :; done")"
sender="$(with smb "touch /tmp/gate/sender; while head -c 20M /dev/zero >smb/zeros; do :; done")"
neighbour="$(yard submit --workdir /tmp --cpus 0.1 --memory 32MiB -- \
  bash -c "until [ -e /tmp/gate/end ]; do date +%s >>/tmp/gate/ticks; sleep 1; done")"
runuser -u ann -- bash -c "set -e; n=0; cd /mnt/people; until [ -e /tmp/gate/end ]; do
  n=\$((n + 1)); echo \$n >>ann-nfs4/people; sleep 0.3; done; touch /tmp/gate/people" &
for one in reader writer loner sender ticks; do await "$one works" test -e "/tmp/gate/$one"; done
await "all is written to" test -s /srv/smb/n -a -s /srv/nfs/ann-nfs4/people

scene "both servers stand still"
cut_off
mapfile -t servers < <(pgrep -x smbd)
kill -STOP "${servers[@]}"
says "nfs $here:/srv/nfs does not answer" yard node show head
says "smb //$here/team does not answer" yard node show head
says "nfs4: $here:/srv/nfs does not answer on head" yard why "$reader"
says "smb: //$here/team does not answer on head" yard why "$sender"
is_heard || fail "the node is late"
scene "nobody else is in their way"
ticks="$(wc -l </tmp/gate/ticks)"
[ "$(yard run --workdir /tmp --cpus 0.1 --memory 32MiB -- echo ran)" = ran ] || fail "no job runs"
# A node keeps jobs away from a volume only after 20 s without an answer, which it does not show.
sleep 25
late="$(with nfs4 "echo late")"
says "on head, $here:/srv/nfs does not answer" yard why "$late"
is_heard || fail "the node is late"

scene "what is cancelled ends"
yard cancel "$reader" "$writer" "$loner" "$sender"
ends "$reader" 125
scene "what has written to SMB, when its server goes on"
kill -CONT "${servers[@]}"
ends "$sender" 125
scene "what has written to NFS, after 5 minutes, if nobody else has the same share"
ends "$loner" 125 8m
is_heard || fail "the node is late"
[ "$(wc -l </tmp/gate/ticks)" -gt $((ticks + 5)) ] || fail "the neighbour stood still"

scene "the NFS server goes on, and so do those who waited"
mend
ends "$writer" 125
ends "$late" 0
scene "the SMB server dies, and is back after a while"
mapfile -t servers < <(pgrep -x smbd)
kill -KILL "${servers[@]}"
sleep 20
serve_smb
before="$(wc -l </srv/smb/n)"
# goes_on: whether more is written there than before.
goes_on() { [ "$(wc -l </srv/smb/n)" -gt "$before" ]; }
await "the job writes on" goes_on
touch /tmp/gate/end
ends "$survivor" 0
ends "$neighbour" 0
await "people of this machine have lost nothing" test -e /tmp/gate/people
for file in /srv/smb/n /srv/nfs/ann-nfs4/n /srv/nfs/ann-nfs4/people; do lines "$file"; done

scene "nothing is left"
umount /mnt/people /mnt/hand/nfs3 /mnt/hand/nfs4 /mnt/hand/smb
agent="$(pgrep -f 'agent run --config /etc/yard/n2.toml')"
# are_gone: nothing is mounted on either machine, and nobody waits for a server.
are_gone() {
  ! grep -hE ' /run/yard/| - (nfs4?|cifs) ' /proc/self/mountinfo "/proc/$agent/mountinfo" &&
    ! pgrep -af ' mount-volume |^u?mount' && [ -z "$(ls /run/yard 2>/dev/null)" ]
}
await "nothing is mounted any more" are_gone
journalctl --quiet >/tmp/journal
! grep -rlF "$password" /tmp /etc/yard /var/lib/yard /var/log || fail "the password is in files"
