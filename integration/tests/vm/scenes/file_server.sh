#!/usr/bin/env bash
# One machine serves a directory, and the kernel of the other mounts it.

set -euo pipefail

mkdir -m 1777 /tmp/gate /tmp/meet

# on_both COMMAND: submits a job with a rank on each machine, which has the volume.
on_both() {
  yard submit --workdir /tmp --nodes 2 --cpus 0.2 --memory 64MiB --set retry=none \
    --set "mounts=[{name: data, path: data}]" --env MEET=/tmp/meet -- \
    bash -c "cd \$YARD_JOB_MOUNT_ROOT/data; $1"
}
# server: its process.
server() { pgrep -x ganesha.nfsd; }
# has_answers COUNT: whether the rival has tried its lock more often than that.
has_answers() { [ "$(wc -l </tmp/rival)" -gt "$1" ]; }

modprobe nfsv4
await "the other machine is up" is_up
agent="$(pgrep -f 'agent run --config /etc/yard/n2.toml')"

scene "a file server is made and filled"
# It may take longer here than the command waits.
yard fileserver create data --node head || says Serving yard fileserver ls
runuser -u ann -- sh -c 'cd /srv/data; mkdir in; touch lock.head lock.n2'
printf 'to be read' >/tmp/words
yard files put /tmp/words mount:data/in/words

scene "a job on both machines reads and writes"
job="$(on_both "bash /story/volume_work.sh \$YARD_RANK")"
ends "$job" 0 5m
yard logs "$job" | tee /tmp/worked
[ "$(sed -n 's/^.*seen after //p' /tmp/worked)" -le 61 ] || fail "a file is seen too late"
for rank in r0 r1; do
  [ "$(cat "/srv/data/$rank.out")" = oXetwo ] || fail "$rank.out is not what was written"
  found="$(stat -c %U:%s "/srv/data/$rank.d/deep/large")"
  [ "$found" = ann:3000000 ] || fail "$rank.d/deep/large: $found"
done

scene "locks hold between the machines"
job="$(on_both "python3 /story/locks.py")"
# has_tried: both ranks have found the lock of the other one held.
has_tried() { yard logs "$job" && [ -e /tmp/gate/tried.head ] && [ -e /tmp/gate/tried.n2 ]; }
await "each has tried the lock of the other" has_tried
share="$(sed -n 's/^.* - nfs4 \([^ ]*\) .*vers=4.2,.*,hard,.*port=7102,.*/\1/p' \
  "/proc/$agent/mountinfo" | head -n 1)"
[ -n "$share" ] || fail "n2 has no such mount: $(grep nfs "/proc/$agent/mountinfo")"
! grep ' - nfs4 ' /proc/self/mountinfo || fail "the server's machine mounts it too"
! yard fileserver rm data || fail "it is taken from a job"

scene "they hold when the server is killed, against a client that tries all the time"
mkdir /mnt/rival
mount -t nfs -o vers=4.2,port=7102 "$share" /mnt/rival
runuser -u ann -- sh -c 'cd /mnt/rival; exec python3 /story/locks.py n2' >/tmp/rival &
rival=$!
await "the rival tries" has_answers 1
killed="$(server)"
kill -KILL "$killed"
await "the next server answers the rival" has_answers $(($(wc -l </tmp/rival) + 3))
scene "the next server answers"
[ "$(server)" != "$killed" ] || fail "it is the same server"
touch /tmp/gate/back
wait "$rival" || fail "the rival met an error"
! grep -q free /tmp/rival ||
  fail "the rival got the lock: $(tail -n 30 /var/lib/yard/agent/file-server/log)"
umount /mnt/rival
yard wait "$job" --timeout 3m || fail "$(yard logs "$job" 2>&1)"
# At once: the other machine may not have unmounted it yet.
yard fileserver rm data

scene "nothing is left but the files"
for machine in head n2; do
  [ "$(cat "/srv/data/lock.$machine")" = "before after" ] || fail "$machine has lost what it wrote"
done
# are_gone: nothing is mounted on either machine, nobody serves, and nobody waits for a server.
are_gone() {
  kill -0 "$agent" &&
    ! grep -hE ' /run/yard/| - nfs4? ' /proc/self/mountinfo "/proc/$agent/mountinfo" &&
    ! pgrep -af 'ganesha| mount-volume |^u?mount' && [ -z "$(ls /run/yard 2>/dev/null)" ] &&
    ! grep -h '^v4' /proc/fs/nfsfs/servers "/proc/$agent/net/nfsfs/servers"
}
await "nothing is mounted any more" are_gone
scene "the end"
