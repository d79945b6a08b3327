#!/usr/bin/env bash
# Installs the .deb, upgrades it under a running job, and removes and purges it.

set -euo pipefail
trap 'fail "$BASH_COMMAND"' ERR

# runs_package DAEMON: the daemon runs the package's current program, from the package's unit.
runs_package() {
  local program unit
  program="$(readlink "/proc/$(systemctl show -P MainPID "yard-$1")/exe")"
  [ "$program" = /usr/libexec/trainyard/yard ] || fail "yard-$1 runs $program"
  unit="$(systemctl show -P FragmentPath "yard-$1")"
  [[ "$unit" = */lib/systemd/system/* ]] || fail "yard-$1 has the unit $unit"
}

# job_is_unaffected EVENT: the job still has its first process.
job_is_unaffected() {
  [[ -d "/proc/$rank" && "$(cat /tmp/pid)" = "$rank" ]] || fail "$1 stopped the job"
  says Running yard show "$job"
}

scene "install the package, and create a cluster without any install command"
dpkg --install /story/trainyard_*-1_*.deb
! pgrep -l yard || fail "the installation started a daemon"
yard coordinator init head:7100 --admin ann --unix ann --name prod 2>&1 | tee /tmp/init.log
grep -q 'next: systemctl start yard-coordinator' /tmp/init.log || fail "init names no unit"
# An emulated machine needs a longer lease.
sed -i 's/^#longest_lease_ms = 3000$/longest_lease_ms = 30000/' /etc/yard/coordinator.toml
systemctl start yard-coordinator
await "the coordinator leads" yard cluster status
yard pool set default --lease 30s
yard node invite | yard agent join head:7100 -
systemctl start yard-agent

scene "install the portal and a provider"
yard service add portal --kind portal --token-file /run/portal.token
yard portal install --url https://head:8443 --server head:7100 --token-file /run/portal.token \
  --start
yard service add cloud --kind provider --token-file /run/provider.token
printf '%s\n' 'driver = "command"' '[command]' 'program = "/bin/false"' 'account = "test"' \
  >/etc/yard/provider.toml
yard provider install --server head:7100 --token-file /run/provider.token --start
for daemon in coordinator agent provider portal; do
  runs_package "$daemon"
  systemctl is-enabled --quiet "yard-$daemon" || fail "yard-$daemon does not start at boot"
done
[ -z "$(ls /usr/local/bin)" ] || fail "/usr/local/bin has $(ls /usr/local/bin)"

scene "upgrade under a running job"
job="$(yard submit --workdir /tmp --cpus 1 -- \
  bash -c "echo \$\$ >/tmp/pid; $(until_there /tmp/gate); exit 7")"
await "the job runs" test -s /tmp/pid
rank="$(cat /tmp/pid)"
yard portal uninstall --yes
systemctl disable yard-coordinator
dpkg --install /story/trainyard_*-2_*.deb
# The program of a daemon that was not restarted would be marked as deleted.
for daemon in coordinator agent provider; do runs_package "$daemon"; done
! systemctl is-active --quiet yard-portal || fail "the upgrade started the uninstalled portal"
! systemctl is-enabled --quiet yard-coordinator || fail "the upgrade enabled a disabled unit"
job_is_unaffected "the upgrade"
! journalctl --unit yard-agent | grep 'py-spy' || fail "the agent does not find the packaged py-spy"

scene "the removal is refused while the job runs"
! dpkg --purge trainyard 2>/tmp/refusal.log || fail "the package was removed"
grep 'assignments are running' /tmp/refusal.log || fail "$(cat /tmp/refusal.log)"
for daemon in coordinator agent provider; do runs_package "$daemon"; done
job_is_unaffected "the refused removal"
touch /tmp/gate
ends "$job" 7
has_no_shims() { [ -z "$(ls /var/lib/yard/agent/shims)" ]; }
await "the shim exits" has_no_shims

scene "a removal keeps the cluster, which works again after an installation"
dpkg --remove trainyard
! pgrep -l yard || fail "a daemon survived the removal"
[ -z "$(find /etc/systemd -name '*yard*')" ] || fail "$(find /etc/systemd -name '*yard*') is left"
cp /bin/true /usr/local/bin/yard
dpkg --install /story/trainyard_*-2_*.deb 2>&1 | tee /tmp/install.log
grep -q '/usr/local/bin/yard takes precedence' /tmp/install.log || fail "there was no warning"
rm /usr/local/bin/yard
systemctl start yard-coordinator yard-agent
await "the coordinator remembers the job" yard show "$job"
for daemon in coordinator agent; do
  systemctl is-enabled --quiet "yard-$daemon" || fail "yard-$daemon does not start at boot"
done

scene "a purge keeps data that it cannot delete safely"
mkdir -p /srv/volume /var/lib/yard/provider/volume
touch /srv/volume/data
mount --bind /srv/volume /var/lib/yard/provider/volume
echo 'directory = "/srv/portal"' >>/etc/yard/portal.toml
dpkg --purge trainyard
[ -e /srv/volume/data ] || fail "the purge deleted the files of a mounted volume"
[ -e /etc/yard/portal.toml ] || fail "the purge deleted the only record of a data directory"
umount /var/lib/yard/provider/volume
rmdir /var/lib/yard/provider/volume
sed -i '$d' /etc/yard/portal.toml

scene "a purge deletes everything else"
dpkg --install /story/trainyard_*-2_*.deb
dpkg --purge trainyard
for path in /etc/yard /var/lib/yard /usr/bin/yard /usr/libexec/trainyard; do
  [ ! -e "$path" ] || fail "$(find "$path") is left"
done
