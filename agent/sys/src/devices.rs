//! The device filter of a v2 cgroup: a BPF program that the kernel runs whenever a device is
//! opened. It stays attached for the lifetime of the cgroup.

use crate::bpf::{
    self, EXIT_SEQUENCE_LEN, Hook, Instruction, R2, R3, Verdict, exit_with, load_word,
    skip_unless_equal,
};
use std::io;
use std::os::fd::BorrowedFd;

/// Allows only the listed minor numbers of one major number. Devices with other major numbers are
/// unaffected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceRule {
    /// The major number.
    pub major: u32,
    /// The minor numbers that may be opened.
    pub allowed_minors: Vec<u32>,
    /// All minor numbers that exist on the node. They are needed only for cgroup v1, which has no
    /// BPF filter: there, each device that is not allowed must be denied individually.
    pub present_minors: Vec<u32>,
}

/// The filter for a rule. Its context is a `struct bpf_cgroup_dev_ctx`.
fn filter_program(rule: &DeviceRule) -> Vec<Instruction> {
    const MAJOR_OFFSET: i16 = 4;
    const MINOR_OFFSET: i16 = 8;
    // For a device with another major number, skip to the final `Allow` verdict: past the load of
    // the minor number, its comparisons, and the `Deny` verdict.
    let comparisons_len = (1 + EXIT_SEQUENCE_LEN) * rule.allowed_minors.len() as i16;
    let skip_count = 1 + comparisons_len + EXIT_SEQUENCE_LEN;
    let mut code = vec![load_word(R2, MAJOR_OFFSET), skip_unless_equal(R2, rule.major, skip_count)];
    code.push(load_word(R3, MINOR_OFFSET));
    for minor in &rule.allowed_minors {
        code.push(skip_unless_equal(R3, *minor, EXIT_SEQUENCE_LEN));
        code.extend(exit_with(Verdict::Allow));
    }
    code.extend(exit_with(Verdict::Deny));
    code.extend(exit_with(Verdict::Allow));
    code
}

/// Whether this process may load device filters.
pub fn can_filter_devices() -> bool {
    let rule = DeviceRule { major: 0, allowed_minors: Vec::new(), present_minors: Vec::new() };
    bpf::load(Hook::Device, &filter_program(&rule)).is_ok()
}

/// Applies a rule to a v2 cgroup, in addition to its existing filters.
pub fn attach_device_filter(cgroup: BorrowedFd<'_>, rule: &DeviceRule) -> io::Result<()> {
    let program = bpf::load(Hook::Device, &filter_program(rule))?;
    bpf::attach(cgroup, &program, Hook::Device)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bpf::interpret;

    fn allows(code: &[Instruction], major: u32, minor: u32) -> bool {
        let access_type = 0;
        interpret(code, &[access_type, major, minor])
    }

    #[test]
    fn only_the_granted_minors_of_a_major_are_allowed() {
        for allowed_minors in [vec![], vec![3], vec![0, 3, 255]] {
            let code = filter_program(&DeviceRule {
                major: 195,
                allowed_minors: allowed_minors.clone(),
                present_minors: vec![],
            });
            for minor in [0, 1, 3, 255] {
                assert_eq!(allows(&code, 195, minor), allowed_minors.contains(&minor), "{minor}");
                assert!(allows(&code, 1, minor) && allows(&code, 196, minor), "{minor}");
            }
        }
    }
}
