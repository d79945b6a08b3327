//! Hosts for the tests of the checks.

use super::HostFacts;
use crate::file::{Host, Role};

/// The local time at which [`HEALTHY_OUTPUT`] was collected.
pub(super) const NOW_MS: u64 = 1_800_000_000_000;

/// The output of the facts script on a host without problems.
pub(super) const HEALTHY_OUTPUT: &str = "\
kernel Linux
architecture x86_64
systemd 252.30-1~deb12u2
glibc 2.36
cgroup_file_system cgroup2fs
ntp yes
ntp_synchronized yes
program_directory 2000000 4096 rw,relatime,errors=remount-ro
storage /data/yard
storage_file_system 2000000 4096 rw,relatime
clock 1800000000000 0
end
";

pub(super) fn host(display_name: &str, roles: &[Role]) -> Host {
    Host {
        display_name: display_name.to_string(),
        roles: roles.iter().copied().collect(),
        ..Host::default()
    }
}

/// The facts of a healthy host, to which `lines` are added. A later value replaces an earlier one.
pub(super) fn facts(lines: &str) -> HostFacts {
    HostFacts::parse(&format!("{HEALTHY_OUTPUT}{lines}"), NOW_MS, NOW_MS).unwrap()
}
