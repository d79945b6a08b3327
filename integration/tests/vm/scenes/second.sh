#!/usr/bin/env bash
# A second machine, in namespaces of its own. Both see the same /tmp.

set -euo pipefail

here=10.0.9.1 there=10.0.9.2

# on_n2 COMMAND...: runs something on the second machine.
on_n2() {
  # shellcheck disable=SC2016 # the inner shell expands it
  nsenter --net=/run/netns/n2 unshare --mount --uts \
    sh -c 'hostname n2; mount --bind /etc/hosts.n2 /etc/hosts; exec "$@"' _ "$@"
}
# is_up: whether the second machine takes work.
is_up() { yard node ls | grep -q 'n2 .*Up'; }

scene "another machine"
ip netns add n2
ip link add there type veth peer name eth0 netns n2
ip addr add "$here/24" dev there
ip link set there up
ip -n n2 addr add "$there/24" dev eth0
ip -n n2 link set eth0 up
ip -n n2 link set lo up
printf '127.0.0.1 localhost\n%s head\n%s n2\n' "$here" "$there" >/etc/hosts.n2
printf 'directory = "/var/lib/yard/n2"\naddress = "%s"\n' "$there" >/etc/yard/n2.toml
# Other machines reach this one there.
sed -i "1i address = \"$here\"" /etc/yard/agent.toml
systemctl restart yard-agent
yard node invite | on_n2 yard agent join head:7100 - --name n2 --config /etc/yard/n2.toml
on_n2 yard agent run --config /etc/yard/n2.toml </dev/null >/tmp/n2.log 2>&1 &
