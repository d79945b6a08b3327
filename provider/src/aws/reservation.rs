//! Capacity reservations and Capacity Blocks on AWS.

use super::AwsDriver;
use super::request::Form;
use super::response::{CapacityReservation, Subnet};
use crate::check::{CheckReport, ReservedVms};
use crate::driver::NewVm;
use crate::error::{CloudError, invalid_request_error, no_capacity_error};
use yard_core::provision::{PoolCheck, ProviderError, ProviderFailureKind};

/// The ID in the setting `reservation`, which may be written as an ARN. `None` for the ARN of a
/// group of reservations.
pub(super) fn reservation_id(setting: &str) -> Option<&str> {
    match setting.split_once(":capacity-reservation/") {
        Some((_, id)) => Some(id),
        None => (!setting.starts_with("arn:")).then_some(setting),
    }
}

impl AwsDriver {
    /// Fetches the reservation that the VM is to use. `None` if it uses none, or a group of them.
    pub(super) async fn fetch_reservation(
        &self,
        vm: &NewVm,
    ) -> Result<Option<CapacityReservation>, CloudError> {
        let setting = self.settings.vm_settings.for_pool(&vm.pool).common.reservation(vm);
        let Some(id) = setting.and_then(reservation_id) else { return Ok(None) };
        let form = Form::from_pairs(&[("CapacityReservationId.1", id)]);
        let mut response = self.call("DescribeCapacityReservations", form).await?;
        Ok(response.capacity_reservation_set.item.pop())
    }
}

impl CapacityReservation {
    pub(super) fn is_capacity_block(&self) -> bool {
        self.reservation_type == "capacity-block"
    }

    /// Fails unless instances can be launched into the reservation now. A reservation that has not
    /// started counts as a lack of capacity, so that the pool retries.
    pub(super) fn require_active(&self) -> Result<(), ProviderError> {
        let CapacityReservation { capacity_reservation_id: id, state, start_date, .. } = self;
        match &**state {
            "active" => Ok(()),
            "expired" | "cancelled" | "cancelling" | "failed" | "payment-failed"
            | "unsupported" => Err(invalid_request_error(format!(
                "the reservation {id} is {state}; change `reservation` in the provider's \
                 configuration"
            ))),
            _ => Err(no_capacity_error(format!(
                "the reservation {id} is {state}; its start time is {start_date}"
            ))),
        }
    }

    /// Reports whether VMs like `vm`, in `subnet`, can use the reservation.
    pub(super) fn check(
        &self,
        pool: &PoolCheck,
        vm: &NewVm,
        subnet: &Subnet,
        report: &mut CheckReport,
    ) {
        let name = &self.capacity_reservation_id;
        let zone = &self.availability_zone;
        if *zone != subnet.availability_zone {
            let problem = format!("{name} is in {zone}, not in {}", subnet.availability_zone);
            return report.add_failure("reservation", format!("{problem}; use --zone {zone}"));
        }
        match self.require_active() {
            Ok(()) => {
                let shape = &self.instance_type;
                let count = self.total_instance_count;
                report.check_reserved_vms(pool, vm, ReservedVms { name, shape, count });
            }
            Err(error) if error.kind == ProviderFailureKind::Capacity => {
                report.add_warning("reservation", error.message);
            }
            Err(error) => report.add_failure("reservation", error.message),
        }
    }
}
