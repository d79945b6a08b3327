#!/usr/bin/env bash
# Jobs read and write what the kernel mounts from servers of NFS and SMB, and hear what is wrong.

set -euo pipefail

mkdir -m 1777 /tmp/gate /tmp/meet

# work ACCOUNT VOLUME NODES RANKS: submits what a kind of volumes promises, in a directory that only
# this account may enter.
work() {
  local name="$1-$2" server=/srv/nfs owner="$1"
  if [ "$2" = smb ]; then server=/srv/smb owner=files; fi
  install -d -o "$owner" -m 700 "$server/$name" "$server/$name/in"
  printf 'to be read' >"$server/$name/in/words"
  chown "$owner" "$server/$name/in/words"
  cat >"/tmp/$name.yaml" <<END
nodes: $3
ranks_per_node: $4
resources: {cpus: 0.2, memory: 64MiB}
place: {only_nodes: [head$([ "$3" = 1 ] || echo ", n2")]}
workdir: /tmp
retry: none
mounts: [{name: $2, sub: $name, path: data}]
env: {MEET: /tmp/meet}
command: bash /story/volume_work.sh "\$YARD_RANK"
END
  # Root is ann here.
  if [ "$1" = ann ]; then yard submit "/tmp/$name.yaml"; else
    runuser -l "$1" -c "yard submit /tmp/$name.yaml"
  fi
}
# worked JOB DIRECTORY OWNER SECONDS: it kept its word, and the server has all of it.
worked() {
  local rank seen
  ends "$1" 0
  yard logs "$1" >/tmp/worked
  grep -q "locks of all nodes" /tmp/worked || fail "$2: $(cat /tmp/worked)"
  seen="$(sed -n 's/^.*seen after //p' /tmp/worked)"
  scene "$2: seen after $seen s"
  [ "$seen" -le "$4" ] || fail "$2: that is too late"
  for rank in r0 r1; do
    [ "$(cat "$2/$rank.out")" = oXetwo ] || fail "$2/$rank.out is not what was written"
    [ "$(stat -c %U:%s "$2/$rank.d/deep/large")" = "$3:3000000" ] ||
      fail "$2/$rank.d/deep/large: $(stat -c %U:%s "$2/$rank.d/deep/large")"
  done
}
# with VOLUMES COMMAND: submits a small job of this machine that has these volumes, by their names.
with() {
  local volume mounts=()
  for volume in $1; do mounts+=("{name: $volume, path: $volume}"); done
  local IFS=,
  yard submit --workdir /tmp --cpus 0.1 --memory 32MiB --set "mounts=[${mounts[*]}]" \
    --set "place.only_nodes=[head]" --set retry=none --set stop.grace=1s -- \
    bash -c "cd \$YARD_JOB_MOUNT_ROOT; $2"
}

scene "jobs of two accounts on two machines read and write"
a="$(work ann nfs4 2 1)" b="$(work ben nfs4 2 1)" c="$(work ben nfs3 1 2)"
d="$(work ann smb 2 1)" e="$(work ben smb 2 1)"
worked "$d" /srv/smb/ann-smb files 5
worked "$e" /srv/smb/ben-smb files 5
worked "$a" /srv/nfs/ann-nfs4 ann 61
worked "$b" /srv/nfs/ben-nfs4 ben 61
worked "$c" /srv/nfs/ben-nfs3 ben 61

scene "what is mounted is as by hand"
held="$(with "nfs3 nfs4 smb" "touch /tmp/gate/held; $(until_there /tmp/gate/go)")"
await "the job has all of them" test -e /tmp/gate/held
# mounts BELOW: flags, type, source and options of what is mounted there.
mounts() {
  awk -v at="$1" 'index($5, at) == 1 { flags = $6; sub(/.* - /, ""); print flags, $0 }' \
    /proc/self/mountinfo | grep -v ' tmpfs ' | sort
}
mkdir -p /mnt/hand/nfs3 /mnt/hand/nfs4 /mnt/hand/smb
mount -t nfs -o nosuid,nodev,vers=3 "$here:/srv/nfs" /mnt/hand/nfs3
mount -t nfs -o nosuid,nodev,vers=4.2 "$here:/srv/nfs" /mnt/hand/nfs4
own="uid=$(id -u ann),forceuid,gid=$(id -g ann),forcegid,file_mode=0700,dir_mode=0700"
PASSWD="$password" mount -t cifs -o "nosuid,nodev,hard,mfsymlinks,username=files,$own" \
  "//$here/team" /mnt/hand/smb
diff <(mounts /run/yard/) <(mounts /mnt/hand/) || fail "it is mounted in another way"
touch /tmp/gate/go
ends "$held" 0

scene "what is wrong is told in a line"
yard mount create denied smb "//$here/team" --secret nonsense
yard mount create absent smb "//$here/none" --secret files
yard mount create deaf smb "//$here/team" --secret files -O port=4450
yard mount create unknown nfs "$here:/srv/none"
yard mount create silent nfs "$here:/srv/nfs" -O port=20490
yard mount create little nfs "$here:/srv/little"
yard mount create fixed nfs "$here:/srv/fixed"
yard mount create read smb "//$here/fixed" --secret files
declare -A told=(
  [denied]="the server rejected the user and password in the secret"
  [absent]="the server has no such share"
  [deaf]="no SMB server is listening"
  [unknown]="access denied: export the path to this node"
  [silent]="no NFS server is listening"
)
declare -A jobs
for volume in "${!told[@]}"; do jobs[$volume]="$(with "$volume" true)"; done
full="$(with "little" "head -c 4M /dev/zero >little/x; :")"
fixed="$(with "fixed read" "touch fixed/x; touch read/x; :")"
for volume in "${!told[@]}"; do
  ends "${jobs[$volume]}" 125
  says "mounts: $volume: ${told[$volume]}" yard why "${jobs[$volume]}"
done
ends "$full" 0
yard logs "$full" 2>&1 | grep "No space left on device" || fail "it does not hear that it is full"
ends "$fixed" 0
says "fixed/x': Read-only file system" yard logs "$fixed"
says "read/x': Permission denied" yard logs "$fixed"
