//! The report that `first_boot/report.py` prints on the console of the conformance test's VM, and
//! the decision whether a node could run on that VM.

use crate::first_boot;
use serde::Deserialize;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The text before the report's JSON, on the same line.
const REPORT_PREFIX: &str = "yard: report ";
/// How much of a program is searched for glibc versions. Linkers put them near its start.
const PROGRAM_HEAD_BYTES_MAX: u64 = 1 << 20;

/// The VM's description of its software, hardware and network access.
#[derive(Debug, Deserialize)]
pub(super) struct VmReport {
    /// The version of Python.
    python: String,
    /// The version of glibc; empty if the VM has another C library.
    glibc: String,
    /// As `uname -m` prints it.
    architecture: String,
    has_useradd: bool,
    gpus: Gpus,
    /// The result of `local_disks.py`, as a sentence.
    local_disks: String,
    outbound: Vec<Connection>,
    coordinators: Vec<Connection>,
}

/// The VM's NVIDIA GPUs.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Gpus {
    /// The GPUs on the PCI bus, with or without a driver.
    pci_count: u16,
    /// The GPUs that `nvidia-smi` lists.
    usable_count: u16,
    model: String,
    /// The version of the NVIDIA driver.
    driver: String,
    /// Why `nvidia-smi` failed.
    error: Option<String>,
}

/// The result of the VM's attempt to open a TCP connection.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Connection {
    address: String,
    /// Whether the address was not tried, because it would refer to the VM itself.
    is_loopback: bool,
    error: Option<String>,
}

/// What a VM needs to become a node. Real VMs download the coordinators' `yard` program. The test
/// assumes that this host's `yard` has the same requirements.
#[derive(Debug)]
pub(super) struct Requirements {
    architecture: &'static str,
    /// The oldest glibc with which the program runs. `None` if the program is unreadable, or names
    /// no version, as with static linking.
    glibc_min: Option<GlibcVersion>,
    /// The architectures for which the configuration names another build.
    other_build_architectures: Vec<String>,
    /// Whether missing or unusable GPUs fail the test. Otherwise they only cause a warning.
    should_check_gpus: bool,
}

/// One line of the test's output.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) outcome: Outcome,
    message: String,
}

/// How a finding affects the test. Only `Failed` fails it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Ok,
    Skipped,
    Warning,
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GlibcVersion {
    major: u32,
    minor: u32,
}

impl Requirements {
    /// The requirements of `program`, which is the running executable.
    pub(super) fn of_program(
        program: &Path,
        settings: &first_boot::Settings,
        should_check_gpus: bool,
    ) -> Requirements {
        let mut head = Vec::new();
        // If the program is unreadable, the finding about glibc says that it was not compared.
        let _ = File::open(program)
            .and_then(|file| file.take(PROGRAM_HEAD_BYTES_MAX).read_to_end(&mut head));
        let parse_symbol_version = |bytes: &[u8]| {
            GlibcVersion::parse(str::from_utf8(bytes.strip_prefix(b"GLIBC_")?).ok()?)
        };
        Requirements {
            architecture: std::env::consts::ARCH,
            glibc_min: head.split(|byte| *byte == 0).filter_map(parse_symbol_version).max(),
            other_build_architectures: settings.builds_by_architecture.keys().cloned().collect(),
            should_check_gpus,
        }
    }
}

impl VmReport {
    /// The last intact report in a VM's console output.
    pub(super) fn find(console: &str) -> Option<VmReport> {
        console.lines().rev().find_map(|line| {
            let (_, json) = line.split_once(REPORT_PREFIX)?;
            // Ignore any text after the JSON, such as a login prompt.
            serde_json::Deserializer::from_str(json).into_iter().next()?.ok()
        })
    }

    /// All findings about the VM. `shape_gpu_count` is the number of GPUs that the provider's
    /// driver reports for the VM's shape.
    pub(super) fn evaluate(
        &self,
        requirements: &Requirements,
        shape_gpu_count: u16,
    ) -> Vec<Finding> {
        let mut findings = vec![Outcome::Ok.because(format!("Python {}", self.python))];
        findings.extend(self.evaluate_platform(requirements));
        if !self.has_useradd {
            findings.push(
                Outcome::Warning.because("the image lacks useradd, which --create-accounts needs"),
            );
        }
        findings.push(self.gpus.evaluate(shape_gpu_count, requirements.should_check_gpus));
        findings.push(match self.local_disks.strip_prefix("warning: ") {
            Some(problem) => Outcome::Warning.because(problem),
            None => Outcome::Ok.because(&self.local_disks),
        });
        findings.extend(self.evaluate_outbound_access());
        findings.extend(self.evaluate_coordinators());
        findings
    }

    fn evaluate_platform(&self, requirements: &Requirements) -> [Finding; 2] {
        let architecture = &self.architecture;
        let has_other_build = requirements.other_build_architectures.contains(architecture);
        let fix = format!("set [first_boot.programs.{architecture}] in the configuration");
        let architecture_finding = if has_other_build || architecture == requirements.architecture {
            Outcome::Ok.because(format!("architecture {architecture}"))
        } else {
            Outcome::Failed.because(format!(
                "architecture {architecture}, but this yard is built for {}; choose another \
                 shape, or {fix}",
                requirements.architecture
            ))
        };
        let glibc = match self.glibc.as_str() {
            "" => "no glibc".into(),
            version => format!("glibc {version}"),
        };
        let glibc_finding = match requirements.glibc_min.filter(|_| !has_other_build) {
            None => Outcome::Skipped
                .because(format!("{glibc}: the version that the VM's yard needs is unknown")),
            Some(minimum) if GlibcVersion::parse(&self.glibc) >= Some(minimum) => {
                Outcome::Ok.because(glibc)
            }
            Some(GlibcVersion { major, minor }) => Outcome::Failed.because(format!(
                "{glibc}, but this yard needs glibc {major}.{minor}; use a newer image, or {fix}"
            )),
        };
        [architecture_finding, glibc_finding]
    }

    fn evaluate_outbound_access(&self) -> Vec<Finding> {
        if self.outbound.is_empty() {
            let message = "outbound access: pass an address, such as --outbound pypi.org:443";
            return vec![Outcome::Skipped.because(message)];
        }
        let fix = "give the VMs' subnet a NAT gateway, and check its DNS and egress rules";
        let evaluate = |connection: &Connection| {
            connection.evaluate("outbound access to", Outcome::Failed, fix)
        };
        self.outbound.iter().map(evaluate).collect()
    }

    fn evaluate_coordinators(&self) -> Vec<Finding> {
        if self.coordinators.is_empty() {
            let message = "connection to the coordinators: the configuration names none";
            return vec![Outcome::Skipped.because(message)];
        }
        // A VM can join through any one coordinator.
        let is_any_reachable = self
            .coordinators
            .iter()
            .any(|connection| !connection.is_loopback && connection.error.is_none());
        let error_outcome = if is_any_reachable { Outcome::Warning } else { Outcome::Failed };
        let fix = "check that the coordinator runs, and that firewalls let the VMs reach its port";
        let evaluate = |connection: &Connection| {
            connection.evaluate("connection to the coordinator", error_outcome, fix)
        };
        self.coordinators.iter().map(evaluate).collect()
    }
}

impl Gpus {
    fn evaluate(&self, shape_gpu_count: u16, is_required: bool) -> Finding {
        let Gpus { pci_count, usable_count, model, driver, error } = self;
        if *usable_count >= shape_gpu_count.max(*pci_count) {
            return Outcome::Ok.because(match usable_count {
                0 => "GPUs: none".into(),
                _ => format!("GPUs: {usable_count} {model}, driver {driver}"),
            });
        }
        let outcome = if is_required { Outcome::Failed } else { Outcome::Warning };
        if usable_count >= pci_count {
            return outcome.because(format!(
                "GPUs: the shape is described with {shape_gpu_count}, but the PCI bus has \
                 {pci_count} from NVIDIA; choose a shape with NVIDIA GPUs"
            ));
        }
        let cause = error.as_ref().map_or(String::new(), |error| format!(" (nvidia-smi: {error})"));
        outcome.because(format!(
            "GPUs: {pci_count} on the PCI bus, but {usable_count} with a working driver{cause}; \
             use an image with a driver for this GPU model, or pass --no-gpu-check if the pool's \
             setup script installs one"
        ))
    }
}

impl Connection {
    fn evaluate(&self, subject: &str, error_outcome: Outcome, fix: &str) -> Finding {
        let subject = format!("{subject} {}", self.address);
        match &self.error {
            Some(error) => error_outcome.because(format!("{subject}: {error}; {fix}")),
            None if self.is_loopback => Outcome::Skipped
                .because(format!("{subject}: a VM cannot test a loopback address of this host")),
            None => Outcome::Ok.because(subject),
        }
    }
}

impl Outcome {
    /// A finding with this outcome. Control characters are replaced with spaces, because the
    /// message may contain text from the VM.
    fn because(self, message: impl AsRef<str>) -> Finding {
        Finding { outcome: self, message: message.as_ref().replace(char::is_control, " ") }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = match self.outcome {
            Outcome::Ok => "ok",
            Outcome::Skipped => "skipped",
            Outcome::Warning => "warning",
            Outcome::Failed => "FAILED",
        };
        write!(f, "{label:8} {}", self.message)
    }
}

impl GlibcVersion {
    /// Parses a version such as `2.36` or `2.2.5`.
    fn parse(text: &str) -> Option<GlibcVersion> {
        let mut numbers = text.split('.').map(|number| number.parse().ok());
        Some(GlibcVersion { major: numbers.next()??, minor: numbers.next()?? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::first_boot::fake_vm::{FakeVm, HYPERVISOR_ADDRESS};
    use serde_json::{Value, json};

    fn requirements() -> Requirements {
        Requirements {
            architecture: "x86_64",
            glibc_min: GlibcVersion::parse("2.28"),
            other_build_architectures: vec!["riscv64".into()],
            should_check_gpus: true,
        }
    }

    /// The output for a healthy VM with one GPU, after `changes` to its report.
    fn output(changes: &Value, requirements: &Requirements) -> String {
        let mut report = json!({
            "python": "3.10.12", "glibc": "2.35", "architecture": "x86_64", "has_useradd": true,
            "gpus": {"pci_count": 1, "usable_count": 1, "model": "NVIDIA L4", "driver": "570.1"},
            "local_disks": "local disks are not used: this VM has none",
            "outbound": [{"address": "a:443"}], "coordinators": [{"address": "b:7100"}],
        });
        json_patch::merge(&mut report, changes);
        // The console also has a prefix, a login prompt, and a later report that is truncated.
        let console = format!("[9.1] first-boot: {REPORT_PREFIX}{report}login:\n{REPORT_PREFIX}{{");
        let shape_gpu_count = 1;
        let findings = VmReport::find(&console).unwrap().evaluate(requirements, shape_gpu_count);
        findings.iter().map(|finding| finding.to_string() + "\n").collect()
    }

    #[test]
    fn only_problems_that_would_stop_a_node_fail_the_test() {
        let refused = json!({"address": "c:1", "error": "refused\u{1b}[2J"});
        for (changes, expected_line) in [
            (json!({}), "ok       GPUs: 1 NVIDIA L4, driver 570.1"),
            (json!({"glibc": "2.28"}), "ok       glibc 2.28"),
            (json!({"glibc": "2.9"}), "FAILED   glibc 2.9, but this yard needs glibc 2.28"),
            (json!({"glibc": ""}), "FAILED   no glibc, but"),
            (json!({"architecture": "aarch64"}), "FAILED   architecture aarch64, but"),
            (json!({"architecture": "riscv64", "glibc": "2.9"}), "skipped  glibc 2.9"),
            (json!({"has_useradd": false}), "warning  the image lacks useradd"),
            (json!({"gpus": {"pci_count": 2}}), "FAILED   GPUs: 2 on the PCI bus, but 1 with"),
            (json!({"gpus": {"pci_count": 0, "usable_count": 0}}), "FAILED   GPUs: the shape is"),
            (json!({"local_disks": "warning: cannot use them"}), "warning  cannot use them"),
            (json!({"outbound": []}), "skipped  outbound access"),
            (json!({"outbound": [refused]}), "FAILED   outbound access to c:1: refused [2J;"),
            (json!({"coordinators": []}), "skipped  connection to the coordinators"),
            (json!({"coordinators": [refused]}), "FAILED   connection to the coordinator c:1"),
            (json!({"coordinators": [refused, {"address": "b:1"}]}), "warning  connection to"),
            (json!({"coordinators": [{"is_loopback": true}]}), "skipped  connection to"),
        ] {
            let output = output(&changes, &requirements());
            assert!(output.contains(expected_line), "{output}");
            assert_eq!(output.contains("FAILED"), expected_line.contains("FAILED"), "{output}");
        }
    }

    #[yard_test::needs("python3")]
    #[test]
    fn the_script_reports_gpus_and_connections() {
        let any_port = format!("{HYPERVISOR_ADDRESS}:0");
        let listener = std::net::TcpListener::bind(&any_port).unwrap();
        let refusing_socket = tokio::net::TcpSocket::new_v4().unwrap();
        refusing_socket.bind(any_port.parse().unwrap()).unwrap();
        let coordinators = [format!("localhost:{}", listener.local_addr().unwrap().port())];
        let outbound = [refusing_socket.local_addr().unwrap().to_string()];
        let user_data = first_boot::conformance_user_data(
            "test",
            &coordinators,
            &outbound,
            &Default::default(),
        );
        let vm = FakeVm::from_user_data(&user_data.unwrap());
        for (name, class) in [("gpu", "0x030200"), ("nvswitch", "0x068000")] {
            vm.write(&format!("sys/bus/pci/devices/{name}/vendor"), "0x10de\n");
            vm.write(&format!("sys/bus/pci/devices/{name}/class"), class);
        }
        for (nvidia_smi, expected_gpu_line) in [
            ("echo NVIDIA A10, 570.1", "ok       GPUs: 1 NVIDIA A10, driver 570.1"),
            ("echo No devices; exit 6", "but 0 with a working driver (nvidia-smi: exited with 6"),
        ] {
            vm.write("bin/nvidia-smi", &format!("#!/bin/sh\n{nvidia_smi}\n"));
            let (_, console) = vm.boot();
            let shape_gpu_count = 0;
            let findings =
                VmReport::find(&console).unwrap().evaluate(&requirements(), shape_gpu_count);
            let output: String = findings.iter().map(Finding::to_string).collect();
            for expected_line in [
                "ok       Python 3.",
                "ok       glibc 2.",
                expected_gpu_line,
                "ok       local disks are not used: this VM has none",
                "FAILED   outbound access to 127.0.0.2",
                "ok       connection to the coordinator localhost",
            ] {
                assert!(output.contains(expected_line), "{output}");
            }
        }
    }

    #[test]
    fn a_missing_gpu_driver_can_be_accepted() {
        let requirements = Requirements { should_check_gpus: false, ..requirements() };
        let output = output(&json!({"gpus": {"usable_count": 0}}), &requirements);
        assert!(output.contains("warning  GPUs: 1 on the PCI bus, but 0"), "{output}");
    }

    #[test]
    fn the_required_glibc_is_read_from_the_program() {
        let program = std::env::current_exe().unwrap();
        let should_check_gpus = true;
        let requirements =
            Requirements::of_program(&program, &Default::default(), should_check_gpus);
        // Rust's standard library needs at least this version.
        assert!(requirements.glibc_min >= GlibcVersion::parse("2.17"), "{requirements:?}");
    }
}
