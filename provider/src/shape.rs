//! The shapes of the drivers `local` and `qemu`. A shape's name gives its size, as in `2cpu-4gb`.

use crate::error::invalid_request_error;
use yard_common::Amounts;
use yard_common::limits::{NODE_CAPACITY_BYTES_MAX, NODE_CPU_MILLI_MAX, NODE_DEVICES_MAX};
use yard_core::provision::{MachineResources, ProviderError};

const MIB: u64 = 1024 * 1024;
/// The least memory of a shape, in MiB.
const MEMORY_MIB_MIN: u64 = 64;

/// The size of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The number of CPUs.
    pub cpu_count: u64,
    /// The memory size: a whole number of MiB.
    pub memory_bytes: u64,
    /// The number of fake GPUs. Only the `local` driver supports them.
    pub gpu_count: u16,
}

impl Shape {
    /// Parses a name such as `2cpu-4gb`, `1cpu-512mb` or `8cpu-1gb-2gpu`. `mb` means MiB, and `gb`
    /// GiB.
    ///
    /// # Errors
    /// An error of the kind `Invalid`, which shows the expected form.
    pub fn parse(name: &str) -> Result<Shape, ProviderError> {
        let invalid_shape =
            |reason: String| invalid_request_error(format!("invalid shape {name:?}: {reason}"));
        let syntax_error =
            || invalid_shape("write CPUs and memory, such as 2cpu-4gb or 1cpu-512mb".into());
        let parts: Vec<&str> = name.split('-').collect();
        let (cpu_text, memory_text, gpus) = match parts.as_slice() {
            [cpu_text, memory_text] => (cpu_text, memory_text, Some(0)),
            [cpu_text, memory_text, gpu_text] => {
                (cpu_text, memory_text, parse_with_unit(gpu_text, "gpu"))
            }
            _ => return Err(syntax_error()),
        };
        let parse_gib_as_mib =
            || parse_with_unit(memory_text, "gb").map(|gib| gib.saturating_mul(1024));
        let (Some(cpus), Some(memory_mib), Some(gpus)) = (
            parse_with_unit(cpu_text, "cpu"),
            parse_with_unit(memory_text, "mb").or_else(parse_gib_as_mib),
            gpus,
        ) else {
            return Err(syntax_error());
        };
        let cpus_max = NODE_CPU_MILLI_MAX / 1_000;
        let mib_max = NODE_CAPACITY_BYTES_MAX / MIB;
        if !(1..=cpus_max).contains(&cpus) {
            return Err(invalid_shape(format!("a machine has 1 to {cpus_max} CPUs")));
        }
        if !(MEMORY_MIB_MIN..=mib_max).contains(&memory_mib) {
            let gib_max = mib_max / 1024;
            return Err(invalid_shape(format!("a machine has {MEMORY_MIB_MIN}mb to {gib_max}gb")));
        }
        let gpus = u16::try_from(gpus).ok().filter(|gpus| usize::from(*gpus) <= NODE_DEVICES_MAX);
        let too_many_gpus =
            || invalid_shape(format!("a machine has at most {NODE_DEVICES_MAX} GPUs"));
        Ok(Shape {
            cpu_count: cpus,
            memory_bytes: memory_mib * MIB,
            gpu_count: gpus.ok_or_else(too_many_gpus)?,
        })
    }

    /// The shape's resources. The disk size is unknown, and reported as 0.
    #[must_use]
    pub fn resources(self) -> MachineResources {
        let cpu_milli = self.cpu_count * 1_000;
        let memory_bytes = self.memory_bytes;
        MachineResources {
            amounts: Amounts { cpu_milli, memory_bytes, disk_bytes: 0 },
            gpu_count: self.gpu_count,
            gpu_model: if self.gpu_count > 0 { "fake".into() } else { "".into() },
            ..MachineResources::default()
        }
    }
}

/// Parses the number in front of `unit`, such as the 2 of `2cpu`.
fn parse_with_unit(text: &str, unit: &str) -> Option<u64> {
    let digits = text.strip_suffix(unit)?;
    digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shape_names_parse_into_cpus_memory_and_gpus() {
        let shape = |cpus, mib: u64, gpus| {
            Ok(Shape { cpu_count: cpus, memory_bytes: mib * MIB, gpu_count: gpus })
        };
        assert_eq!(Shape::parse("2cpu-4gb"), shape(2, 4096, 0));
        assert_eq!(Shape::parse("1cpu-64mb"), shape(1, 64, 0));
        assert_eq!(Shape::parse("8cpu-1gb-2gpu"), shape(8, 1024, 2));
    }

    #[test]
    fn errors_name_the_shape_and_the_fix() {
        for (name, fix) in [
            ("large", "such as 2cpu-4gb"),
            ("4gb-2cpu", "such as 2cpu-4gb"),
            ("+2cpu-4gb", "such as 2cpu-4gb"),
            ("2cpu-4gb-", "such as 2cpu-4gb"),
            ("0cpu-4gb", "1 to"),
            ("1cpu-63mb", "64mb to"),
            ("1cpu-18446744073709551615gb", "64mb to"),
            ("1cpu-1gb-70000gpu", "at most"),
        ] {
            let message = Shape::parse(name).unwrap_err().message;
            assert!(message.contains(name) && message.contains(fix), "{message}");
        }
    }
}
