#!/usr/bin/env bash
# Servers of NFS and SMB that both machines reach.

set -euo pipefail

password="canary-$(od -An -N 10 -t x1 /dev/urandom | tr -d " \n")"

# shared NAME SIZE: a directory in memory, which is full at that size.
shared() {
  mkdir -p "/srv/$1"
  mount -t tmpfs -o "size=$2,mode=1777" "$1" "/srv/$1"
}
# export_nfs NAME ID OPTION: the server has it for these machines.
export_nfs() { exportfs -o "$3,sync,no_subtree_check,root_squash,fsid=$2" "$here/24:/srv/$1"; }
# serve_smb: starts the server, which logs to a file.
serve_smb() {
  smbd --foreground --no-process-group --debug-stdout </dev/null >>/tmp/smbd.log 2>&1 &
}

scene "servers"
modprobe -a nfsd nfs cifs
for unit in rpcbind.socket rpcbind.service; do systemctl unmask --quiet "$unit"; done
systemctl start rpcbind.service
shared nfs 64m
shared little 2m
shared fixed 1m
shared smb 64m
mount -t nfsd nfsd /proc/fs/nfsd
export_nfs nfs 1 rw
export_nfs little 2 rw
export_nfs fixed 3 ro
rpc.mountd
# Clients of an earlier life of the server are not waited for: there are none.
rpc.nfsd --grace-time 10 --lease-time 10 4
useradd --no-create-home files
chown files /srv/smb
cat >/etc/samba/smb.conf <<END
[global]
  interfaces = $here
  bind interfaces only = yes
  load printers = no
  disable spoolss = yes
[team]
  path = /srv/smb
  read only = no
[fixed]
  path = /srv/smb
END
printf '%s\n%s\n' "$password" "$password" | smbpasswd -s -a files
serve_smb
echo "files:$password" | yard secret set --workspace=default files
echo "files:nonsense" | yard secret set --workspace=default nonsense
yard mount create nfs4 nfs "$here:/srv/nfs" -O version=4.2
yard mount create nfs3 nfs "$here:/srv/nfs" -O version=3
yard mount create smb smb "//$here/team" --secret files
await "the other machine is up" is_up
