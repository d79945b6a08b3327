//! Reservations on Google Cloud.

use super::GcpDriver;
use crate::check::{CheckReport, ReservedVms};
use crate::cloud::{JsonExt, last_path_segment};
use crate::driver::NewVm;
use serde_json::Value;
use yard_core::provision::{PoolCheck, ProviderError};

/// The name prefixes of the machine types whose reservations always have the deployment type
/// `DENSE`.
const DENSE_TYPE_PREFIXES: &[&str] = &["a3-ultragpu", "a4-", "a4x-"];

/// The parts of the setting `reservation`, which is `NAME`, `projects/OWNER/reservations/NAME` or
/// a path with the zone. `/reservationBlocks/BLOCK` may follow.
pub(super) struct ReservationName<'a> {
    owner_project: Option<&'a str>,
    name_and_block: &'a str,
}

impl<'a> ReservationName<'a> {
    pub(super) fn parse(text: &'a str) -> ReservationName<'a> {
        let Some((scope, name_and_block)) = text.split_once("/reservations/") else {
            return ReservationName { owner_project: None, name_and_block: text };
        };
        let owner_project = scope.split_once("projects/").map(|(_, rest)| first_segment(rest));
        ReservationName { owner_project, name_and_block }
    }

    /// The value by which a VM's `reservationAffinity` names the reservation.
    pub(super) fn affinity_value(&self) -> String {
        match self.owner_project {
            Some(project) => format!("projects/{project}/reservations/{}", self.name_and_block),
            None => self.name_and_block.into(),
        }
    }
}

fn first_segment(path: &str) -> &str {
    path.split('/').next().unwrap_or(path)
}

/// Whether a reserved VM needs the provisioning model `RESERVATION_BOUND`. The VMs of reservations
/// with the deployment type `DENSE` need it, which includes calendar-mode reservations.
/// `reservation` is `None` if it could not be read; the answer then follows from the shape.
pub(super) fn is_reservation_bound(shape: &str, reservation: Option<&Value>) -> bool {
    match reservation {
        Some(reservation) => reservation["deploymentType"] == "DENSE",
        None => DENSE_TYPE_PREFIXES.iter().any(|prefix| shape.starts_with(prefix)),
    }
}

impl GcpDriver {
    /// Fetches the reservation that the VM is to use, if any.
    pub(super) async fn fetch_reservation(
        &self,
        vm: &NewVm,
    ) -> Result<Option<Value>, ProviderError> {
        let settings = &self.settings;
        let Some(text) = settings.vm_settings.for_pool(&vm.pool).common.reservation(vm) else {
            return Ok(None);
        };
        let name = ReservationName::parse(text);
        let path = format!(
            "projects/{}/zones/{}/reservations/{}",
            name.owner_project.unwrap_or(&settings.project),
            last_path_segment(&settings.zone_path(&vm.key)),
            first_segment(name.name_and_block)
        );
        self.api.get("getting a reservation", self.url(&path, &[])).await.map(Some)
    }
}

/// Reports whether the pool's VMs can use a reservation.
pub(super) fn check_reservation(
    pool: &PoolCheck,
    vm: &NewVm,
    reservation: &Value,
    report: &mut CheckReport,
) {
    let name = reservation["name"].str_or_empty();
    if reservation["specificReservationRequired"] != true {
        let problem = format!("{name} is consumed automatically, so a VM cannot name it");
        return report.add_failure("reservation", format!("{problem}; remove `reservation`"));
    }
    let status = reservation["status"].str_or_empty();
    if status != "READY" {
        report.add_warning("reservation", format!("{name} is {status}, not READY"));
    }
    let details = &reservation["specificReservation"];
    let shape = details["instanceProperties"]["machineType"].str_or_empty();
    let count = details["count"].number_or_zero() as u32;
    report.check_reserved_vms(pool, vm, ReservedVms { name, shape, count });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_reservation_gives_an_affinity_without_the_zone() {
        for (text, expected) in [
            ("big", "big"),
            ("big/reservationBlocks/b1", "big/reservationBlocks/b1"),
            ("projects/p/reservations/big", "projects/p/reservations/big"),
            ("https://host/v1/projects/p/zones/z/reservations/big", "projects/p/reservations/big"),
        ] {
            assert_eq!(ReservationName::parse(text).affinity_value(), expected);
        }
    }
}
