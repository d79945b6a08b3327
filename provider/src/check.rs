//! `yard pool check`: checks whether a provider could create a pool's VMs, without creating any.

use crate::driver::{Architecture, Driver, NewVm, VmKey};
use crate::{first_boot, text};
use yard_core::provision::{
    FirstBootInputs, PoolCheck, ProviderError, ProviderFailureKind, generate_machine_name,
};
use yard_proto::v1::{FindingOutcome, PoolFinding};
use zeroize::Zeroizing;

/// The size limit of a result's message. A longer message is truncated.
const MESSAGE_BYTES_MAX: usize = 1_024;

/// The results of a pool check, without duplicates. Each result is a `PoolFinding`: a subject, such
/// as `quota`, an outcome and a message.
#[derive(Debug, Default)]
pub struct CheckReport(pub(crate) Vec<PoolFinding>);

impl CheckReport {
    fn add(&mut self, subject: &str, outcome: FindingOutcome, message: &str) {
        let truncated_message = text::head(message, MESSAGE_BYTES_MAX).into();
        let finding = PoolFinding {
            subject: subject.into(),
            outcome: outcome.into(),
            message: truncated_message,
        };
        if !self.0.contains(&finding) {
            self.0.push(finding);
        }
    }

    pub(crate) fn add_pass(&mut self, subject: &str, message: impl AsRef<str>) {
        self.add(subject, FindingOutcome::Ok, message.as_ref());
    }

    pub(crate) fn add_warning(&mut self, subject: &str, message: impl AsRef<str>) {
        self.add(subject, FindingOutcome::Warning, message.as_ref());
    }

    pub(crate) fn add_failure(&mut self, subject: &str, message: impl AsRef<str>) {
        self.add(subject, FindingOutcome::Failed, message.as_ref());
    }

    /// Returns the value of `result`, or reports its error as a failed check.
    pub(crate) fn value_or_add_failure<T>(
        &mut self,
        subject: &str,
        result: Result<T, ProviderError>,
    ) -> Option<T> {
        result.map_err(|error| self.add_failure(subject, error.message)).ok()
    }

    /// Reports an `Ok` as a passed check with that message, and an error as a failed check.
    pub(crate) fn add_result(&mut self, subject: &str, result: Result<String, ProviderError>) {
        if let Some(message) = self.value_or_add_failure(subject, result) {
            self.add_pass(subject, message);
        }
    }

    /// Reports which of the required permissions are missing on a scope, such as a project.
    pub(crate) fn check_permissions(
        &mut self,
        scope: &str,
        required_permissions: &[&str],
        is_granted: impl Fn(&str) -> bool,
    ) {
        let missing_permissions: Vec<&str> = required_permissions
            .iter()
            .copied()
            .filter(|permission| !is_granted(permission))
            .collect();
        if missing_permissions.is_empty() {
            self.add_pass("permissions", format!("sufficient on {scope}"))
        } else {
            self.add_failure(
                "permissions",
                format!("grant {} on {scope}", missing_permissions.join(", ")),
            )
        }
    }

    /// Reports whether a quota lets the pool reach its maximum size with VMs like `vm`.
    pub(crate) fn check_quota(&mut self, pool_check: &PoolCheck, vm: &NewVm, quota: Quota<'_>) {
        let Quota { name, limit, used, per_vm } = quota;
        let fitting_vm_count = ((limit - used.unwrap_or(0.0)) / per_vm) as u32;
        let shape = &vm.offering.shape;
        let machines_max = pool_check.settings.machines_max;
        let (message, possible_pool_size) = match used {
            Some(used) => (
                format!(
                    "{name}: {used} of {limit} used, enough for {fitting_vm_count} more {shape}"
                ),
                fitting_vm_count.saturating_add(pool_check.joined_machine_count),
            ),
            None => (
                format!(
                    "{name}: {limit}, enough for {fitting_vm_count} {shape} if nothing else uses it"
                ),
                fitting_vm_count,
            ),
        };
        match possible_pool_size {
            0 => {
                let fix = "request an increase, which needs a paid account and can take days";
                self.add_failure("quota", format!("{message}; {fix}"))
            }
            _ if possible_pool_size < machines_max => self
                .add_warning("quota", format!("{message}; the pool's maximum is {machines_max}")),
            _ => self.add_pass("quota", message),
        }
    }

    /// Reports whether a reservation is for the shape of `vm`, and has enough VMs for the pool's
    /// maximum size.
    pub(crate) fn check_reserved_vms(
        &mut self,
        pool_check: &PoolCheck,
        vm: &NewVm,
        reserved: ReservedVms<'_>,
    ) {
        let ReservedVms { name, shape, count } = reserved;
        let message = format!("{name} reserves {count} × {shape}");
        let machines_max = pool_check.settings.machines_max;
        if !shape.eq_ignore_ascii_case(&vm.offering.shape) {
            self.add_failure("reservation", format!("{message}, not {}", vm.offering.shape));
        } else if count < machines_max {
            let problem = format!("{message}; the pool's maximum is {machines_max}");
            self.add_warning("reservation", problem);
        } else {
            self.add_pass("reservation", message);
        }
    }
}

/// The VMs that a capacity reservation holds.
#[derive(Clone, Copy)]
pub(crate) struct ReservedVms<'a> {
    /// The name of the reservation.
    pub(crate) name: &'a str,
    pub(crate) shape: &'a str,
    pub(crate) count: u32,
}

/// A limit of the cloud account.
#[derive(Clone, Copy)]
pub(crate) struct Quota<'a> {
    pub(crate) name: &'a str,
    pub(crate) limit: f64,
    /// The amount in use; `None` if the cloud does not report it.
    pub(crate) used: Option<f64>,
    /// The amount that one VM uses.
    pub(crate) per_vm: f64,
}

/// Checks the credentials and the pool's shapes, and then runs the driver's own checks.
pub(crate) async fn run(
    driver: &dyn Driver,
    first_boot: &first_boot::Settings,
    pool_check: &PoolCheck,
    report: &mut CheckReport,
) {
    if pool_check.only_shapes_marker == Some(true) {
        for shape in &pool_check.settings.shapes {
            // Other errors say nothing about the shape, and may be gone at the next try.
            if let Err(error) = driver.describe_shape(&shape.name).await
                && error.kind == ProviderFailureKind::Invalid
            {
                report.add_failure("shape", error.message);
            }
        }
        return;
    }
    if report.value_or_add_failure("credentials", driver.list(pool_check.cluster).await).is_none() {
        return;
    }
    report.add_pass("credentials", format!("can list the VMs of {}", driver.account_name()));
    let mut vms = sample_vms(pool_check);
    for shape_choice in &pool_check.settings.shapes {
        let shape = &shape_choice.name;
        match driver.describe_shape(shape).await {
            Ok(resources) => {
                let cpu_count = resources.amounts.cpu_milli / 1_000;
                let memory_gib = resources.amounts.memory_bytes >> 30;
                let gpu_text = match resources.gpu_count {
                    0 => "no GPU".into(),
                    count => format!("{count} × {}", resources.gpu_model),
                };
                report.add_pass(
                    "shape",
                    format!("{shape}: {cpu_count} CPUs, {memory_gib} GiB, {gpu_text}"),
                );
                if let Some(architecture) = driver.shape_architecture(shape).await {
                    check_program_architecture(shape, architecture, first_boot, report);
                }
            }
            // If the operator has specified the shape's resources, the driver need not know them.
            Err(error) if shape_choice.resources.is_some() => {
                report.add_warning("shape", error.message)
            }
            Err(error) => {
                report.add_failure("shape", error.message);
                vms.retain(|vm| vm.offering.shape != *shape);
            }
        }
    }
    if !vms.is_empty() {
        driver.check(pool_check, &vms, report).await;
    }
}

/// Warns if VMs would download a `yard` program for another architecture. The provider does not
/// know the coordinators' architecture, and assumes its own.
fn check_program_architecture(
    shape: &str,
    architecture: Architecture,
    first_boot: &first_boot::Settings,
    report: &mut CheckReport,
) {
    let name = architecture.kernel_name();
    if name != std::env::consts::ARCH && !first_boot.builds_by_architecture.contains_key(name) {
        let problem = format!(
            "{shape} needs a `yard` program for {name}; unless the coordinators run on {name}, \
             set [first_boot.programs.{name}] in the provider's configuration"
        );
        report.add_warning("program", problem);
    }
}

/// Builds the arguments of a sample create call for each of the pool's offerings, with placeholder
/// first-boot data.
fn sample_vms(pool_check: &PoolCheck) -> Vec<NewVm> {
    let settings = &pool_check.settings;
    let random_bits = 0;
    let name = generate_machine_name(&pool_check.name, random_bits);
    let vms = settings.offerings().map(|offering| NewVm {
        key: VmKey { cluster: pool_check.cluster, name: name.clone(), zone: offering.zone.clone() },
        pool: pool_check.name.clone(),
        capacity_type: settings.capacity_type_of(&offering),
        offering,
        first_boot_inputs: FirstBootInputs {
            vm_image: settings.vm_image.clone(),
            ..FirstBootInputs::default()
        },
        token: Zeroizing::default(),
        first_boot_data: Zeroizing::new("#cloud-config\n".into()),
    });
    vms.collect()
}
