//! The defaults of a new managed pool, and the effects of changed settings.

use std::ops::RangeInclusive;
use yard_proto::v1;

/// The maximum size of a new pool, unless its minimum or initial size is larger.
const POOL_SIZE_MAX_DEFAULT: u32 = 4;
/// The idle time after which a new pool removes a machine.
const IDLE_TIMEOUT_MS_DEFAULT: u64 = 10 * 60_000;
/// The boot timeout of a new pool: five minutes to boot, plus the setup script's default time
/// limit.
const BOOT_TIMEOUT_MS_DEFAULT: u64 = 20 * 60_000;
/// The boot timeouts that coordinators accept: one second to one day.
pub const BOOT_TIMEOUT_MS_RANGE: RangeInclusive<u64> = 1_000..=24 * 3_600_000;

/// The kind of price that a shape lacks. VMs without a price are missing from costs and budgets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingPrice {
    /// The price of the pool's usual VMs.
    Regular,
    /// The price of the VMs of the on-demand fallback.
    Fallback,
}

/// The default settings of a pool that gets its first provider. The caller fills in the provider
/// and the shapes. `machine_count` is the larger of the pool's minimum and initial size; the
/// maximum size is at least that.
#[must_use]
pub fn default_provisioning(machine_count: u32) -> v1::Provisioning {
    v1::Provisioning {
        capacity: v1::Capacity::Dedicated.into(),
        max: POOL_SIZE_MAX_DEFAULT.max(machine_count),
        running: v1::RunningJobs::Requeue.into(),
        idle_ms: IDLE_TIMEOUT_MS_DEFAULT,
        boot_timeout_ms: BOOT_TIMEOUT_MS_DEFAULT,
        ..v1::Provisioning::default()
    }
}

/// The kind of price that one of a pool's shapes lacks. A missing regular price takes precedence.
#[must_use]
pub fn missing_price(settings: &v1::Provisioning) -> Option<MissingPrice> {
    let shapes = || settings.shapes.iter();
    if shapes().any(|shape| shape.price_micros.is_none()) {
        return Some(MissingPrice::Regular);
    }
    let lacks_fallback_price = shapes().any(|shape| shape.fallback_price_micros.is_none());
    (settings.on_demand_fallback && lacks_fallback_price).then_some(MissingPrice::Fallback)
}

/// Returns the names of the changed settings that apply only to new machines.
pub fn changes_affecting_only_new_machines(
    old: &v1::Provisioning,
    new: &v1::Provisioning,
) -> Vec<&'static str> {
    let is_repriced = |shape: &v1::ShapeChoice| {
        old.shapes.iter().any(|old_shape| {
            old_shape.name == shape.name && old_shape.price_micros != shape.price_micros
        })
    };
    let has_same_shapes =
        old.shapes.iter().map(|shape| &shape.name).eq(new.shapes.iter().map(|shape| &shape.name));
    let changes = [
        (!has_same_shapes, "shape"),
        (old.zones != new.zones, "zone"),
        (old.capacity != new.capacity, "capacity"),
        (new.shapes.iter().any(is_repriced), "price"),
        (old.vm_image != new.vm_image, "VM image"),
        (old.create_accounts != new.create_accounts, "account creation"),
    ];
    changes.into_iter().filter(|(is_changed, _)| *is_changed).map(|(_, name)| name).collect()
}
