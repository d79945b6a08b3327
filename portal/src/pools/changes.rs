//! The requested changes to a pool, and the settings that result. These functions send no requests.
//!
//! **Invariant:** a setting that the request does not name keeps its value. There is one exception:
//! setting `max` resets the [`ShrinkAction`], which applies to jobs on VMs above the maximum.

use super::budgets::BudgetChanges;
use crate::error::{Problem, Result, WebError};
use schemars::JsonSchema;
use serde::Deserialize;
use yard_common::ErrorCode;
use yard_common::spec::time::DurationMs;
use yard_proto::v1;
use yard_sdk::money::{self, ParseAmountError};
use yard_sdk::pools::{BOOT_TIMEOUT_MS_RANGE, default_provisioning};

/// The settings of a new pool, or changes to those of an existing one. An absent field keeps its
/// value, or gets its default in a new pool.
#[derive(Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PoolChanges {
    pub(crate) description: Option<String>,
    /// The default container image of jobs; empty for none.
    pub(crate) image: Option<String>,
    /// The provider service that creates and deletes the VMs. All following fields need one.
    pub(crate) provider: Option<String>,
    /// Machine types in order of preference, such as `p5.48xlarge`; replaces the list.
    pub(crate) shapes: Option<Vec<String>>,
    /// Zones in order of preference; replaces the list. Empty for the provider's default.
    pub(crate) zones: Option<Vec<String>>,
    /// How the VMs are bought; `dedicated` (on demand) by default.
    pub(crate) capacity: Option<PurchaseOption>,
    /// Orders on-demand VMs while no spot or reserved ones are available.
    pub(crate) on_demand_fallback: Option<bool>,
    /// The price of a VM-hour, such as `3.06`, or `SHAPE=3.06,SHAPE=1.20`. Replaces the prices of
    /// all shapes; empty for none.
    pub(crate) price: Option<String>,
    /// Like `price`, for the VMs of the on-demand fallback.
    pub(crate) fallback_price: Option<String>,
    /// The number of VMs to keep even without jobs; 0 by default.
    pub(crate) min: Option<u32>,
    /// The largest number of VMs; by default 4, or `min` if that is larger.
    pub(crate) max: Option<u32>,
    /// What happens to the jobs on VMs above the maximum. Setting `max` resets it to `requeue`.
    pub(crate) running: Option<ShrinkAction>,
    /// The idle time after which a VM is deleted; `10m` by default.
    pub(crate) idle: Option<String>,
    /// The time that a VM has to boot, join and run the setup script; `20m` by default.
    pub(crate) boot_timeout: Option<String>,
    /// The VM disk image, in the provider's terms; empty for the provider's default.
    pub(crate) vm_image: Option<String>,
    /// Orders VMs again now: clears the back-offs, the circuit breaker and the measured resources.
    pub(crate) reset_backoff: bool,
    /// The spending limit per day, in UTC.
    pub(crate) daily_budget: Option<BudgetChanges>,
    /// The spending limit per calendar month, in UTC.
    pub(crate) monthly_budget: Option<BudgetChanges>,
}

/// How VMs are bought.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum PurchaseOption {
    Dedicated,
    Spot,
    Reserved,
}

/// What happens to the jobs on a VM that is removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ShrinkAction {
    #[default]
    Requeue,
    Wait,
    Terminate,
}

impl From<PurchaseOption> for v1::Capacity {
    fn from(option: PurchaseOption) -> v1::Capacity {
        match option {
            PurchaseOption::Dedicated => v1::Capacity::Dedicated,
            PurchaseOption::Spot => v1::Capacity::Spot,
            PurchaseOption::Reserved => v1::Capacity::Reserved,
        }
    }
}

impl From<ShrinkAction> for v1::RunningJobs {
    fn from(action: ShrinkAction) -> v1::RunningJobs {
        match action {
            ShrinkAction::Requeue => v1::RunningJobs::Requeue,
            ShrinkAction::Wait => v1::RunningJobs::Wait,
            ShrinkAction::Terminate => v1::RunningJobs::Terminate,
        }
    }
}

/// The error for a rejected field, which a form shows at that field's input.
pub(crate) fn invalid_field(field: &str, value: &str, reason: &str, fix: &str) -> WebError {
    let message = format!("invalid {field} {value:?}: {reason}");
    let problem = Problem::new(ErrorCode::InvalidArgument, field, reason, fix);
    let problem = Problem { value: value.into(), ..problem };
    WebError { problems: vec![problem], ..WebError::invalid(message, fix) }
}

impl PoolChanges {
    /// The general settings to send. The coordinator keeps those that are absent.
    pub(super) fn settings(&self, current: &v1::PoolSettings) -> v1::PoolSettings {
        v1::PoolSettings {
            description: self.description.clone().unwrap_or_else(|| current.description.clone()),
            lease_ms: current.lease_ms,
            image: self.image.clone(),
            ..Default::default()
        }
    }

    /// The provisioning settings with the changes applied; `None` if the pool has no provider.
    pub(super) fn provisioning(
        &self,
        current: Option<&v1::Provisioning>,
    ) -> Result<Option<v1::Provisioning>> {
        let current = match (current, &self.provider) {
            (Some(current), _) => current.clone(),
            (None, Some(_)) => default_provisioning(self.min.unwrap_or(0)),
            (None, None) if self.needs_provider() => {
                let reason = "shapes, sizes, prices and budgets need a provider";
                return Err(invalid_field("provider", "", reason, "choose one, or omit them"));
            }
            (None, None) => return Ok(None),
        };
        // An earlier `terminate` must not cancel jobs when the maximum is lowered later.
        let running = self.running.or(self.max.map(|_| ShrinkAction::Requeue));
        let zones = self.zones.as_deref().map(|zones| unique_names("zones", zones)).transpose()?;
        let mut settings = v1::Provisioning {
            provider: self.provider.clone().unwrap_or(current.provider),
            shapes: self.shapes(current.shapes)?,
            zones: zones.unwrap_or(current.zones),
            on_demand_fallback: self.on_demand_fallback.unwrap_or(current.on_demand_fallback),
            min: self.min.unwrap_or(current.min),
            max: self.max.unwrap_or(current.max),
            idle_ms: parse_duration_ms("idle", &self.idle)?.unwrap_or(current.idle_ms),
            boot_timeout_ms: parse_duration_ms("boot_timeout", &self.boot_timeout)?
                .unwrap_or(current.boot_timeout_ms),
            vm_image: self.vm_image.clone().unwrap_or(current.vm_image),
            ..current
        };
        if let Some(capacity) = self.capacity {
            settings.set_capacity(capacity.into());
        }
        if let Some(action) = running {
            settings.set_running(action.into());
        }
        self.check(&settings)?;
        Ok(Some(settings))
    }

    /// Whether the request sets any field other than `description` and `image`.
    fn needs_provider(&self) -> bool {
        let general_changes = PoolChanges {
            description: self.description.clone(),
            image: self.image.clone(),
            ..Default::default()
        };
        *self != general_changes
    }

    /// The new list of shapes. A shape that stays in the list keeps its declared resources, and
    /// keeps its prices unless the request replaces them.
    fn shapes(&self, current: Vec<v1::ShapeChoice>) -> Result<Vec<v1::ShapeChoice>> {
        let current_or_new_shape = |name: String| {
            let existing = current.iter().find(|shape| shape.name == name).cloned();
            existing.unwrap_or(v1::ShapeChoice { name, ..Default::default() })
        };
        let mut shapes = match &self.shapes {
            Some(names) => {
                unique_names("shapes", names)?.into_iter().map(current_or_new_shape).collect()
            }
            None => current.clone(),
        };
        if shapes.is_empty() {
            let fix = "write the provider's name for one, such as 2cpu-4gb for `local`";
            return Err(invalid_field("shapes", "", "the pool needs a machine type", fix));
        }
        if let Some(text) = &self.price {
            replace_prices(&mut shapes, "price", text, |shape| &mut shape.price_micros)?;
        }
        if let Some(text) = &self.fallback_price {
            replace_prices(&mut shapes, "fallback_price", text, |shape| {
                &mut shape.fallback_price_micros
            })?;
        }
        Ok(shapes)
    }

    /// Rejects settings that contradict each other or are out of range. The error names a field
    /// that the request has set.
    fn check(&self, settings: &v1::Provisioning) -> Result<()> {
        let v1::Provisioning { min, max, .. } = settings;
        if min > max {
            let (field, value) = if self.min.is_some() { ("min", min) } else { ("max", max) };
            let reason = format!("the minimum of {min} exceeds the maximum of {max}");
            let fix = "lower the minimum, or raise the maximum";
            return Err(invalid_field(field, &value.to_string(), &reason, fix));
        }
        if self.on_demand_fallback == Some(true) && settings.capacity() == v1::Capacity::Dedicated {
            let reason = "the pool already uses on-demand VMs";
            let fix = "choose spot or reserved VMs, or turn the fallback off";
            return Err(invalid_field("on_demand_fallback", "true", reason, fix));
        }
        if let Some(text) = &self.fallback_price
            && !settings.on_demand_fallback
            && settings.shapes.iter().any(|shape| shape.fallback_price_micros.is_some())
        {
            let fix = "turn the on-demand fallback on, or clear this price";
            return Err(invalid_field("fallback_price", text, "the pool has no fallback", fix));
        }
        if let Some(text) = &self.boot_timeout
            && !BOOT_TIMEOUT_MS_RANGE.contains(&settings.boot_timeout_ms)
        {
            let fix = "give a time from 1s to 24h";
            return Err(invalid_field("boot_timeout", text, "the time is out of range", fix));
        }
        Ok(())
    }
}

/// Parses `amount`, an amount of money, into millionths. `text` is the whole value of the field,
/// which an error quotes.
pub(super) fn parse_micros(field: &str, text: &str, amount: &str) -> Result<u64> {
    money::parse_micros(amount.trim()).map_err(|error| {
        let (reason, fix) = match error {
            ParseAmountError::Comma => ("not an amount", "omit the comma, or use a decimal point"),
            ParseAmountError::Malformed => ("not an amount", "write a number such as 200 or 3.06"),
            ParseAmountError::TooPrecise => ("more than six decimal places", "round the amount"),
            ParseAmountError::TooLarge => ("too large", "give a smaller amount"),
        };
        invalid_field(field, text, reason, fix)
    })
}

fn replace_prices(
    shapes: &mut [v1::ShapeChoice],
    field: &str,
    text: &str,
    price_of: fn(&mut v1::ShapeChoice) -> &mut Option<u64>,
) -> Result<()> {
    shapes.iter_mut().for_each(|shape| *price_of(shape) = None);
    for (name, price) in money::split_prices(text) {
        if let Some(name) = name.filter(|name| shapes.iter().all(|shape| shape.name != *name)) {
            let names: Vec<&str> = shapes.iter().map(|shape| shape.name.as_str()).collect();
            let reason = format!("the pool has no shape {name:?}");
            return Err(invalid_field(field, text, &reason, &format!("use {}", names.join(", "))));
        }
        if ["", "none"].contains(&price) {
            continue;
        }
        let amount = money::hourly_amount(price).ok_or_else(|| {
            invalid_field(field, text, "not a price per hour", "give the price of one VM-hour")
        })?;
        let micros = parse_micros(field, text, amount)?;
        let named_shapes =
            shapes.iter_mut().filter(|shape| name.is_none_or(|name| shape.name == name));
        named_shapes.for_each(|shape| *price_of(shape) = Some(micros));
    }
    Ok(())
}

fn parse_duration_ms(field: &str, text: &Option<String>) -> Result<Option<u64>> {
    let parse = |text: &str| {
        let to_error = |fix: String| invalid_field(field, text, "not a duration", &fix);
        text.parse().map(DurationMs::ms).map_err(to_error)
    };
    text.as_deref().map(parse).transpose()
}

/// The trimmed, nonempty entries of a list. Rejects duplicates.
fn unique_names(field: &str, list: &[String]) -> Result<Vec<String>> {
    let mut seen_names = std::collections::BTreeSet::new();
    let names = list.iter().map(|name| name.trim()).filter(|name| !name.is_empty());
    let check_unique = |name| {
        let duplicate_error = || invalid_field(field, name, "listed twice", "remove one");
        seen_names.insert(name).then(|| String::from(name)).ok_or_else(duplicate_error)
    };
    names.map(check_unique).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn apply(current: Option<&v1::Provisioning>, changes: Value) -> Result<v1::Provisioning> {
        let changes: PoolChanges = serde_json::from_value(changes).unwrap();
        changes.provisioning(current).map(Option::unwrap)
    }

    fn spot_pool() -> v1::Provisioning {
        let changes = json!({
            "provider": "cloud", "shapes": ["a", "b"], "capacity": "spot", "min": 2,
            "price": "a=$1.50/h, b=2", "running": "terminate",
        });
        v1::Provisioning { create_accounts: true, ..apply(None, changes).unwrap() }
    }

    #[test]
    fn a_change_keeps_the_other_settings() {
        let pool = spot_pool();
        let changed = |changes| apply(Some(&pool), changes).unwrap();
        assert_eq!(changed(json!({})), pool);
        assert_eq!(
            changed(json!({"idle": "1m"})),
            v1::Provisioning { idle_ms: 60_000, ..spot_pool() }
        );
        assert_eq!(changed(json!({"max": 3})).running(), v1::RunningJobs::Requeue);
        let prices = |changes| -> Vec<_> {
            changed(changes).shapes.iter().map(|shape| shape.price_micros).collect()
        };
        assert_eq!(prices(json!({"shapes": ["c", "a"]})), [None, Some(1_500_000)]);
        assert_eq!(prices(json!({"price": "b=3"})), [None, Some(3_000_000)]);
        assert_eq!(prices(json!({"price": ""})), [None, None]);
    }

    #[test]
    fn an_error_names_its_field() {
        let pool = spot_pool();
        for (current, changes, field) in [
            (None, json!({"daily_budget": {"limit": "5"}}), "provider"),
            (None, json!({"provider": "cloud"}), "shapes"),
            (Some(&pool), json!({"min": 5}), "min"),
            (Some(&pool), json!({"max": 1}), "max"),
            (Some(&pool), json!({"zones": ["x", " x"]}), "zones"),
            (Some(&pool), json!({"price": "c=1"}), "price"),
            (Some(&pool), json!({"price": "3,06"}), "price"),
            (Some(&pool), json!({"price": "300/month"}), "price"),
            (Some(&pool), json!({"fallback_price": "1"}), "fallback_price"),
            (Some(&pool), json!({"idle": "soon"}), "idle"),
            (Some(&pool), json!({"boot_timeout": "2d"}), "boot_timeout"),
            (
                Some(&pool),
                json!({"capacity": "dedicated", "on_demand_fallback": true}),
                "on_demand_fallback",
            ),
        ] {
            assert_eq!(apply(current, changes).unwrap_err().problems[0].field, field);
        }
    }
}
