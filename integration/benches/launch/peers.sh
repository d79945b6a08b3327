#!/usr/bin/env bash
# Starts the launchers that Trainyard is compared with: sshd for `mpirun`, and Slurm.
# Usage: peers.sh DIRECTORY SLURM_ROOT FIRST_ADDRESS PID...
#
# Each PID is a process in the namespaces of one host. The hosts are named n1, n2 and so on, and
# have consecutive addresses. SLURM_ROOT has Slurm's unpacked packages. DIRECTORY receives the files
# that the launchers read: `key`, `hostfile` and `slurm.conf`. The daemons exit with their hosts.
set -euo pipefail
directory="$1"
slurm_root="$2"
first_address="$3"
shift 3
hosts=("$@")
mkdir -p "$directory" && cd "$directory"
count=${#hosts[@]}
address() { echo "${first_address%.*}.$((${first_address##*.} + $1 - 1))"; }
on() {
  local host="${hosts[$1 - 1]}"
  shift
  nsenter -t "$host" -n -u -i -m -p -r -w -- "$@"
}

# Slurm's paths are compiled in, so each host overlays its own /usr with the packages.
for n in $(seq "$count"); do
  on "$n" mount -t overlay -o "lowerdir=$slurm_root/usr:/usr" overlay /usr
done

ssh-keygen -q -t ed25519 -N '' -f key </dev/null
ssh-keygen -q -t ed25519 -N '' -f host_key </dev/null
cp key.pub authorized
cat >sshd.conf <<END
HostKey $directory/host_key
AuthorizedKeysFile $directory/authorized
PermitRootLogin yes
PasswordAuthentication no
StrictModes no
UsePAM no
PidFile none
END
for n in $(seq "$count"); do
  echo "$(address "$n") slots=1" >>hostfile
  on "$n" sh -c 'mkdir -p /run/sshd && exec /usr/sbin/sshd -f "$0"' "$directory/sshd.conf"
done

dd if=/dev/urandom of=munge.key bs=1024 count=1 status=none
chmod 400 munge.key
cat >slurm.conf <<END
ClusterName=peers
SlurmctldHost=n1($(address 1))
AuthType=auth/munge
AuthInfo=socket=$directory/munge.sock
SlurmUser=root
SlurmdUser=root
StateSaveLocation=$directory/state
SlurmdSpoolDir=$directory/spool-%n
TmpFS=$directory/tmp-%n
SlurmctldPidFile=$directory/ctld.pid
SlurmdPidFile=$directory/slurmd-%n.pid
SlurmctldLogFile=$directory/ctld.log
SlurmdLogFile=$directory/slurmd-%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerType=sched/backfill
ReturnToService=2
MpiDefault=none
$(for n in $(seq "$count"); do
  echo "NodeName=n$n NodeAddr=$(address "$n") CPUs=$(nproc) State=UNKNOWN"
done)
PartitionName=all Nodes=n[1-$count] Default=YES OverSubscribe=FORCE:64 State=UP
END
# Slurm loads a cgroup plugin even if it enforces no limits.
echo CgroupPlugin=cgroup/v1 >cgroup.conf
mkdir -p state
for n in $(seq "$count"); do mkdir -p "tmp-n$n" "spool-n$n"; done
on 1 /usr/sbin/munged --force --key-file "$directory/munge.key" \
  --socket "$directory/munge.sock" --pid-file "$directory/munge.pid" \
  --log-file "$directory/munge.log" --seed-file "$directory/munge.seed"
export SLURM_CONF="$directory/slurm.conf"
on 1 /usr/sbin/slurmctld -f "$SLURM_CONF" -i
for n in $(seq "$count"); do
  on "$n" /usr/sbin/slurmd -f "$SLURM_CONF" -N "n$n"
done
