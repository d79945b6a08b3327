# shellcheck shell=sh
# Prints facts about this host, one "KEY VALUE" per line. A fact that is unavailable is left out.
# The only change is that the listeners of an interrupted network check are stopped.
#
# Arguments: BOOT_WAIT_SECONDS [ACCOUNT DERIVED_UID]...
set +e -u
PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
homes=/home
boot_wait_s=$1
shift

has() { command -v "$1" >/dev/null; }

# Prints each line of stdin with a key.
as() {
  while IFS= read -r line; do printf '%s %s\n' "$1" "$line"; done
}

uptime_ms() {
  read -r seconds _ </proc/uptime && echo $((${seconds%.*} * 1000)) || echo 0
}

# A unit that never finishes starting keeps the state at "starting". So that it does not delay
# every run, only cloud-init counts once the host has been up for a while.
is_booting() {
  case $(systemctl is-system-running) in initializing | starting) ;; *) return 1 ;; esac
  is_cloud_init_running && return
  boot_us=$(systemctl show --property UserspaceTimestampMonotonic --value)
  [ $(($(uptime_ms) - ${boot_us:-0} / 1000)) -lt $((boot_wait_s * 1000)) ]
}

is_cloud_init_running() {
  [ -n "$(systemctl list-jobs --no-legend cloud-final.service)" ]
}

systemd_facts() {
  [ -d /run/systemd/system ] || return
  while is_booting; do
    if [ $(($(uptime_ms) - start_ms)) -ge $((boot_wait_s * 1000)) ]; then
      is_cloud_init_running && echo cloud_init_running
      break
    fi
    sleep 1
  done
  systemctl stop 'yard-preflight-*.service'
  systemctl show --property Version --value | as systemd
  for role in coordinator agent portal provider; do
    case $(systemctl is-active "yard-$role.service") in
      active | activating | deactivating | reloading) echo "running $role" ;;
    esac
  done
  if systemctl show --property Environment --property EnvironmentFiles 'yard-*.service' |
    grep -Eiq 'https?_proxy=|^EnvironmentFiles=/etc/environment'; then
    echo unit_proxy
  fi
  timeout 5 timedatectl show | while IFS='=' read -r key value; do
    case $key in
      NTP) echo "ntp $value" ;;
      NTPSynchronized) echo "ntp_synchronized $value" ;;
    esac
  done
}

system_facts() {
  uname -s | as kernel
  uname -m | as architecture
  uname -n | as hostname
  as machine_id </etc/machine-id
  as boot_id </proc/sys/kernel/random/boot_id
  readlink /proc/self/ns/pid | as pid_namespace
  as init </proc/1/comm
  getconf GNU_LIBC_VERSION | cut -d ' ' -f 2 | as glibc
  stat -f -c %T /sys/fs/cgroup | as cgroup_file_system
  for tool in bash flock getent gzip setpriv sha256sum timeout useradd /usr/sbin/nft; do
    has "$tool" || echo "missing_tool $tool"
  done
  [ -s /etc/ssl/certs/ca-certificates.crt ] || [ -s /etc/pki/tls/cert.pem ] ||
    [ -s /etc/ssl/ca-bundle.pem ] || echo "missing_tool ca-certificates"
  grep -Eiq '^[^#]*https?_proxy=.?[[:alnum:]]' /etc/environment && echo system_proxy
  # Ruby's documentation tool installs a script of the same name.
  if [ "$(head -c 4 /usr/bin/yard | tail -c 3)" = ELF ] &&
    [ "$(readlink -f /usr/bin/yard)" != "$(readlink -f /usr/local/bin/yard)" ]; then
    echo packaged_program
  fi
}

# Prints the free blocks, the block size and the mount options of a directory's file system.
directory_facts() {
  directory=$2
  while [ ! -d "$directory" ]; do directory=$(dirname "$directory"); done
  options=$(findmnt --noheadings --output OPTIONS --target "$directory" | tail -n 1)
  space=$(stat -f -c '%a %S' "$directory") && echo "$1 $space $options"
}

network_facts() {
  # State 0A is LISTEN.
  cat /proc/net/tcp /proc/net/tcp6 | cut -d : -f 2- | cut -d ' ' -f 2,4 | cut -d : -f 2 | sort -u |
    while read -r port state; do
      [ "$state" = 0A ] && echo "listening_port $((0x$port))"
    done
  if has ip; then
    { ip -o -4 route show default; ip -o -6 route show default; } | as default_route
    ip -o address show up scope global | as address
  else
    previous=
    while read -r first second third; do
      [ "$first $second $third" = '/32 host LOCAL' ] && echo "address 0: unknown inet $previous"
      previous=$second
    done </proc/net/fib_trie
  fi
}

gpu_facts() {
  for device in /sys/bus/pci/devices/*; do
    read -r vendor <"$device/vendor" || continue
    read -r class <"$device/class" || continue
    case $vendor:$class in 0x10de:0x030[02]*) ;; *) continue ;; esac
    # A GPU that is passed through to a VM is not for this host's jobs.
    case $(readlink "$device/driver") in */vfio-pci) ;; *) echo pci_gpu ;; esac
  done
  if has nvidia-smi; then
    if listing=$(timeout -k 1 30 nvidia-smi --list-gpus 2>&1); then
      printf '%s\n' "$listing" | as nvidia_smi
    else
      printf '%s\n' "${listing:-no answer}" | head -n 1 | as nvidia_smi_error
    fi
  fi
  as gpu_driver </sys/module/nvidia/version
  for gpu in /proc/driver/nvidia/gpus/*; do [ -d "$gpu" ] && echo driver_gpu; done
  for directory in /usr/lib64 "/usr/lib/$(uname -m)-linux-gnu" /usr/lib; do
    readlink -e "$directory/libnvidia-ml.so.1" | as nvml_library
  done
}

account_facts() {
  cut -d : -f 3 /etc/passwd | as used_uid
  while [ $# -gt 0 ]; do
    if entry=$(getent passwd -- "$1"); then
      printf 'account %s %s\n' "$(printf '%s\n' "$entry" | cut -d : -f 3)" "$1"
    else
      getent group -- "$1" >/dev/null && printf 'group %s\n' "$1"
      if owner=$(timeout 10 stat -L -c %u "$homes/$1"); then
        printf 'home %s %s\n' "$owner" "$1"
      fi
    fi
    # A directory service need not list its accounts, but it answers for one UID.
    getent passwd "$2" >/dev/null && echo "used_uid $2"
    shift 2
  done
}

{
  # A shell profile may have printed an unfinished line.
  echo
  start_ms=$(uptime_ms)
  systemd_facts
  system_facts
  directory_facts program_directory /usr/local/bin
  network_facts
  gpu_facts
  account_facts "$@"
  echo "clock $(date +%s)000 $(($(uptime_ms) - start_ms))"
  echo end
} 2>/dev/null
