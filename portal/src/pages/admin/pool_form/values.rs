//! Converts between a pool, the values of its form, and the changes that the form requests.
//!
//! The form also posts each value that it was opened with, as `was.FIELD`, and only the fields that
//! differ are changed. So a form that stays open does not undo a change made meanwhile.

use crate::error::Result;
use crate::pools::{self, BudgetChanges, PERIODS, PoolChanges, invalid_field};
use serde::de::{DeserializeOwned, IntoDeserializer, value};
use std::collections::BTreeMap;
use yard_common::format_duration;
use yard_present::text;
use yard_proto::v1;

/// The prefix of the hidden inputs with the values that the form was opened with.
pub(super) const ORIGINAL_PREFIX: &str = "was.";

/// Values by the name of their input, which is the field's path in the REST API.
pub(super) type Values = BTreeMap<String, String>;

/// The value that an empty input stands for, which is also its placeholder.
pub(super) fn default_of(name: &str) -> Option<&'static str> {
    match name {
        "min" => Some("0"),
        "max" => Some("4"),
        "idle" => Some("10m"),
        "boot_timeout" => Some("20m"),
        "daily_budget.warn_percent" | "monthly_budget.warn_percent" => Some("80"),
        _ => None,
    }
}

/// The values that a pool's form is opened with.
pub(super) fn of_pool(pool: &v1::Pool) -> Values {
    let general = pool.settings.clone().unwrap_or_default();
    let mut entries = vec![
        // Browsers remove the line breaks from the value of an input.
        ("description", general.description.replace(['\r', '\n'], " ")),
        ("image", general.image.unwrap_or_default()),
        // The default choices of two drop-down lists. `running` is what happens to the running jobs
        // on VMs above the maximum.
        ("capacity", "dedicated".into()),
        ("running", "requeue".into()),
    ];
    if let Some(settings) = pools::provisioning(pool) {
        let names: Vec<&str> = settings.shapes.iter().map(|shape| shape.name.as_str()).collect();
        entries.extend([
            ("provider", settings.provider.clone()),
            ("shapes", names.join(", ")),
            ("zones", settings.zones.join(", ")),
            ("capacity", text::capacity(settings.capacity).to_lowercase()),
            ("on_demand_fallback", format_flag(settings.on_demand_fallback)),
            ("price", format_prices(&settings.shapes, |shape| shape.price_micros)),
            (
                "fallback_price",
                format_prices(&settings.shapes, |shape| shape.fallback_price_micros),
            ),
            ("min", settings.min.to_string()),
            ("max", settings.max.to_string()),
            ("idle", format_duration(settings.idle_ms)),
            ("boot_timeout", format_duration(settings.boot_timeout_ms)),
            ("vm_image", settings.vm_image.clone()),
        ]);
    }
    let mut values: Values = entries.into_iter().map(|(name, text)| (name.into(), text)).collect();
    for (period, field) in PERIODS {
        let budget = pools::budget_of(pool, period);
        let Some(settings) = budget.and_then(|budget| budget.settings.as_ref()) else { continue };
        values.extend([
            (format!("{field}.limit"), text::price(settings.limit_micros)),
            (format!("{field}.warn_percent"), settings.warn_percent.to_string()),
            (format!("{field}.stops_jobs"), format_flag(settings.stops_jobs)),
            (format!("{field}.webhook"), settings.webhook.clone()),
        ]);
    }
    values
}

/// The fields of a posted form that the user has changed. A cleared field has its default, or else
/// an empty value.
pub(super) fn edited(posted: &Values) -> Values {
    let value_of = |name: &str| posted.get(name).map_or("", |value| value.trim());
    let is_changed = |name: &str| value_of(name) != value_of(&format!("{ORIGINAL_PREFIX}{name}"));
    // If the shapes have changed, the prices count as changed too, so that they apply to the added
    // shapes.
    let is_repriced = |name: &str| {
        is_changed("shapes")
            && (name == "price" || name == "fallback_price" && has_fallback(posted))
    };
    let names = posted.keys().map(|name| name.trim_start_matches(ORIGINAL_PREFIX));
    names
        .filter(|name| is_changed(name) || is_repriced(name))
        .map(|name| {
            let default = default_of(name).filter(|_| value_of(name).is_empty());
            (name.into(), default.unwrap_or(value_of(name)).into())
        })
        .collect()
}

pub(super) fn to_changes(edited: &Values) -> Result<PoolChanges> {
    let text = |name: &str| edited.get(name).cloned();
    let list = |name: &str| Some(edited.get(name)?.split(',').map(String::from).collect());
    let [daily_budget, monthly_budget] = PERIODS.map(|(_, field)| budget_changes(edited, field));
    Ok(PoolChanges {
        description: text("description"),
        image: text("image"),
        provider: text("provider"),
        shapes: list("shapes"),
        zones: list("zones"),
        capacity: parse_choice(edited, "capacity")?,
        on_demand_fallback: parse_flag(edited, "on_demand_fallback"),
        price: text("price"),
        fallback_price: text("fallback_price"),
        min: parse_number(edited, "min")?,
        max: parse_number(edited, "max")?,
        running: parse_choice(edited, "running")?,
        idle: text("idle"),
        boot_timeout: text("boot_timeout"),
        vm_image: text("vm_image"),
        reset_backoff: edited.contains_key("reset_backoff"),
        daily_budget: daily_budget?,
        monthly_budget: monthly_budget?,
    })
}

fn budget_changes(edited: &Values, field: &str) -> Result<Option<BudgetChanges>> {
    let limit = edited.get(&format!("{field}.limit")).cloned();
    let should_remove_budget = limit.as_deref() == Some("");
    if should_remove_budget {
        return Ok(Some(BudgetChanges { limit, ..Default::default() }));
    }
    let changes = BudgetChanges {
        limit,
        warn_percent: parse_number(edited, &format!("{field}.warn_percent"))?,
        stops_jobs: parse_flag(edited, &format!("{field}.stops_jobs")),
        webhook: edited.get(&format!("{field}.webhook")).cloned(),
    };
    Ok((changes != BudgetChanges::default()).then_some(changes))
}

fn has_fallback(posted: &Values) -> bool {
    parse_flag(posted, "on_demand_fallback") == Some(true)
}

fn format_flag(is_set: bool) -> String {
    if is_set { "true" } else { "" }.into()
}

fn parse_flag(values: &Values, name: &str) -> Option<bool> {
    values.get(name).map(|text| !text.is_empty())
}

fn parse_number(values: &Values, name: &str) -> Result<Option<u32>> {
    let parse = |text: &String| {
        let to_error = |_| invalid_field(name, text, "not a number", "write a whole number");
        text.trim_end_matches(['%', ' ']).parse().map_err(to_error)
    };
    values.get(name).map(parse).transpose()
}

/// Parses the value of a drop-down list. An empty value means that the form did not show the list,
/// and so requests no change.
fn parse_choice<T: DeserializeOwned>(values: &Values, name: &str) -> Result<Option<T>> {
    let parse = |text: &String| {
        let to_error =
            |_: value::Error| invalid_field(name, text, "unknown", "choose from the list");
        T::deserialize(text.as_str().into_deserializer()).map_err(to_error)
    };
    values.get(name).filter(|text| !text.is_empty()).map(parse).transpose()
}

/// One price if all shapes have the same, and otherwise `SHAPE=PRICE` for each priced shape.
fn format_prices(
    shapes: &[v1::ShapeChoice],
    price_of: fn(&v1::ShapeChoice) -> Option<u64>,
) -> String {
    let first_price = shapes.first().and_then(price_of);
    if shapes.iter().all(|shape| price_of(shape) == first_price) {
        return first_price.map(text::price).unwrap_or_default();
    }
    let to_pair =
        |shape| price_of(shape).map(|micros| format!("{}={}", shape.name, text::price(micros)));
    shapes.iter().filter_map(to_pair).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes_of(query: &str) -> PoolChanges {
        to_changes(&edited(&crate::input::parse_form(query.as_bytes()).unwrap())).unwrap()
    }

    #[test]
    fn only_edited_fields_are_changed() {
        assert_eq!(changes_of("max=4&was.max=4&price=1&was.price=1"), PoolChanges::default());
        assert_eq!(changes_of("was.running=requeue&was.capacity=spot"), PoolChanges::default());
        let cleared = changes_of("image=&was.image=a&was.on_demand_fallback=true");
        assert_eq!(cleared.image.as_deref(), Some(""));
        assert_eq!(cleared.on_demand_fallback, Some(false));
    }

    #[test]
    fn the_shown_price_applies_to_a_new_shape() {
        let changes = changes_of("shapes=b&was.shapes=a&price=1&was.price=1");
        assert_eq!(changes.price.as_deref(), Some("1"));
    }
}
