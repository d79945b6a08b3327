//! The device filter of a v2 cgroup: a BPF program that the kernel runs whenever a device is
//! opened. It stays attached for the lifetime of the cgroup.

use crate::bpf::{self, Instruction, Kind, answer, load_word, skip_unless};
use std::io;
use std::os::fd::BorrowedFd;

/// Allows only the listed minor numbers of one major number. Devices with other major numbers are
/// unaffected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceRule {
    /// The major number.
    pub major: u32,
    /// Minors that may be opened.
    pub allowed: Vec<u32>,
    /// All minor numbers that exist on the node.
    pub present: Vec<u32>,
}

/// Register 1 points to the request: access type, major and minor number, 32 bits each. The verdict
/// is returned in register 0, where 1 allows the access.
fn program(rule: &DeviceRule) -> Vec<Instruction> {
    let skip_to_allow = 1 + 3 * rule.allowed.len() as i16 + 2;
    let mut code = vec![load_word(2, 4), skip_unless(2, rule.major, skip_to_allow)];
    code.push(load_word(3, 8));
    for minor in &rule.allowed {
        code.push(skip_unless(3, *minor, 2));
        code.extend(answer(true));
    }
    code.extend(answer(false));
    code.extend(answer(true));
    code
}

/// Whether this process may load device filters.
pub fn can_filter_devices() -> bool {
    let rule = DeviceRule { major: 0, allowed: Vec::new(), present: Vec::new() };
    bpf::load(Kind::Device, &program(&rule)).is_ok()
}

/// Applies a rule to a v2 cgroup, in addition to its existing filters.
pub fn filter_devices(group: BorrowedFd<'_>, rule: &DeviceRule) -> io::Result<()> {
    let program = bpf::load(Kind::Device, &program(rule))?;
    bpf::attach(group, &program, Kind::Device)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bpf::run;

    fn allows(code: &[Instruction], major: u32, minor: u32) -> bool {
        run(code, &[0, major, minor])
    }

    #[test]
    fn only_the_granted_minors_of_a_major_are_allowed() {
        for allowed in [vec![], vec![3], vec![0, 3, 255]] {
            let code =
                program(&DeviceRule { major: 195, allowed: allowed.clone(), present: vec![] });
            for minor in [0, 1, 3, 255] {
                assert_eq!(allows(&code, 195, minor), allowed.contains(&minor), "{minor}");
                assert!(allows(&code, 1, minor) && allows(&code, 196, minor), "{minor}");
            }
        }
    }
}
