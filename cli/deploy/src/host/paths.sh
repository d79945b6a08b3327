# shellcheck shell=sh
# The files of a host, and the functions that find its daemons.

program=/usr/local/bin/yard
# The program that was deployed last and the one before it, each in a directory named by its SHA-256.
programs=/usr/local/lib/yard-deploy
# rollback            the SHA-256 of the program that `--rollback` installs
# upgrading           exists from the start of an upgrade until all hosts have finished it
# undo/ROLE/          the state of a daemon before an update that is not verified yet
# applied/ROLE.toml   the settings that came from the cluster file
# pools/NAME          the flags that came from the cluster file
# backups             the backups that were saved before upgrades, oldest first
# destroying          exists once `--destroy` has deleted the pools' VMs
# restoring           the argument of `--restore`, on the restored host until the run has finished
# restore-messages    the messages of `yard coordinator restore`, for the same time
# last-restore        the cluster id and the incarnation of the last restore
# old-coordinators    the paths of the data directories that restores have moved aside
state=/var/lib/yard/deploy
backup_schedule=/etc/yard/backup-schedule.toml
# Names the deployment that is running; see lock.rs.
lock=/run/yard-deploy.owner

checksum() { sha256sum <"$1" | cut -d' ' -f1; }

# main_pid ROLE: prints the pid of a daemon; fails if it is not running.
main_pid() {
  systemctl --quiet is-active "yard-$1" &&
    systemctl show --property MainPID --value "yard-$1" | grep -vx 0
}
