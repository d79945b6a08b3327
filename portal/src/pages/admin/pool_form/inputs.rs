//! The inputs of the pool form. Each shows a hint, or the reason why its value was refused.

use super::values::{Values, default_of};
use crate::error::Problem;
use crate::html::{banner, with_inline_code};
use maud::{Markup, html};
use yard_present::output::Tone;

/// What may happen to running jobs when a pool shrinks, as values and labels.
pub(in crate::pages::admin) const RUNNING_JOBS_OPTIONS: [(&str, &str); 3] =
    [("requeue", "Requeue them"), ("wait", "Let them finish"), ("terminate", "Cancel them")];
const CAPACITY_OPTIONS: [(&str, &str); 3] =
    [("dedicated", "On demand"), ("spot", "Spot"), ("reserved", "Reserved")];
const FALLBACK_OPTIONS: [(&str, &str); 2] = [("", "Wait for them"), ("true", "Order on demand")];
const STOPS_JOBS_OPTIONS: [(&str, &str); 2] = [("", "Let them finish"), ("true", "Requeue them")];
const BACKOFF_OPTIONS: [(&str, &str); 2] = [("", "Keep backing off"), ("true", "Retry now")];

const NO_PROVIDER_NOTE: &str = "the cluster has no provider, so this pool cannot order VMs. An \
    admin adds one with `yard service add NAME --kind provider`. On a `yard dev` cluster, use \
    `yard ui`, which starts the provider `local`.";

pub(super) struct Inputs<'a> {
    pub(super) values: &'a Values,
    /// Why the submitted form was refused. It is shown at the input of the field that it names.
    pub(super) problem: Option<&'a Problem>,
    /// The providers to choose from, as values and labels. The empty value means no provider.
    pub(super) providers: &'a [(&'a str, &'a str)],
    /// Whether the form creates a pool, instead of editing one.
    pub(super) is_new: bool,
}

impl Inputs<'_> {
    pub(super) fn render(&self) -> Markup {
        let general = html! {
            @if self.is_new { (self.text("name", "Name", "", "Such as gpu-spot")) }
            (self.text("description", "Description", "", ""))
            (self.text("image", "Default container image", "None", "For jobs that name no image"))
        };
        let size = html! {
            (self.text("min", "Minimum VMs", "", "Kept and paid for even while idle"))
            (self.text("max", "Maximum VMs", "", ""))
            (self.text("idle", "Idle time", "", "Before a VM is deleted"))
            (self.text("boot_timeout", "Boot timeout", "", "To boot, join and run the setup"))
            @if !self.is_new {
                (self.choice("running", "Jobs on VMs above the maximum", &RUNNING_JOBS_OPTIONS))
                (self.choice("reset_backoff", "After failed orders", &BACKOFF_OPTIONS))
            }
        };
        let budgets = html! {
            (self.budget("daily_budget", "Daily"))
            (self.budget("monthly_budget", "Monthly"))
        };
        let budget_note = "At a limit, the pool orders no VM and starts no job on a paid one until \
                           the day or month ends in UTC. Only VMs with a price are counted.";
        let offers_provider = self.providers.iter().any(|(name, _)| !name.is_empty());
        html! {
            (group("Pool", "", general))
            @if offers_provider {
                (group("VMs", "Without a provider, you add the nodes yourself.", self.vms()))
                (group("Size", "The pool scales with demand between these limits.", size))
                (group("Budgets", budget_note, budgets))
            } @else if self.is_new {
                (banner(Tone::Plain, NO_PROVIDER_NOTE))
            }
        }
    }

    fn vms(&self) -> Markup {
        html! {
            (self.choice("provider", "Provider", self.providers))
            (self.text("shapes", "Shapes", "", "Machine types, such as 2cpu-4gb"))
            (self.text("zones", "Zones", "The provider's default", "In order of preference"))
            (self.text("vm_image", "VM image", "The provider's default", ""))
            (self.choice("capacity", "Capacity", &CAPACITY_OPTIONS))
            (self.text("price", "Price per VM-hour", "None", "Such as 3.06, or SHAPE=3.06, ..."))
            (self.choice("on_demand_fallback", "If no such VMs are free", &FALLBACK_OPTIONS))
            (self.text("fallback_price", "Fallback price", "None", "Per on-demand VM-hour"))
        }
    }

    fn budget(&self, field: &str, period: &str) -> Markup {
        let name = |key: &str| format!("{field}.{key}");
        let label = |text: &str| format!("{period} {text}");
        html! {
            (self.text(&name("limit"), &label("budget"), "None", ""))
            (self.text(&name("warn_percent"), &label("warning at, %"), "", ""))
            (self.choice(&name("stops_jobs"), &label("limit: running jobs"), &STOPS_JOBS_OPTIONS))
            (self.text(&name("webhook"), &label("alert webhook"), "None", ""))
        }
    }

    fn text(&self, name: &str, label: &str, placeholder: &str, hint: &str) -> Markup {
        let is_invalid = self.problem_of(name).is_some();
        let placeholder = default_of(name).unwrap_or(placeholder);
        let control = html! {
            input id=(name) name=(name) value=(self.value(name)) placeholder=(placeholder)
                autocomplete="off" autocapitalize="off" spellcheck="false"
                aria-invalid=(is_invalid) aria-describedby={ (name) "-note" } autofocus[is_invalid];
        };
        self.field(name, label, hint, control)
    }

    fn choice(&self, name: &str, label: &str, options: &[(&str, &str)]) -> Markup {
        let is_invalid = self.problem_of(name).is_some();
        let control = html! {
            select id=(name) name=(name) aria-invalid=(is_invalid)
                aria-describedby={ (name) "-note" } autofocus[is_invalid] {
                @for (value, text) in options {
                    option value=(value) selected[*value == self.value(name)] { (text) }
                }
            }
        };
        self.field(name, label, "", control)
    }

    fn field(&self, name: &str, label: &str, hint: &str, control: Markup) -> Markup {
        html! {
            div {
                label for=(name) { span { (label) } }
                (control)
                @if let Some(Problem { message, fix, .. }) = self.problem_of(name) {
                    p.problem id={ (name) "-note" } {
                        (with_inline_code(message)) span { (with_inline_code(fix)) }
                    }
                } @else {
                    p.hint id={ (name) "-note" } { (hint) }
                }
            }
        }
    }

    fn value(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }

    fn problem_of(&self, name: &str) -> Option<&Problem> {
        self.problem.filter(|problem| problem.field == name)
    }
}

fn group(title: &str, note: &str, inputs: Markup) -> Markup {
    html! {
        section.card {
            h2 { (title) }
            @if !note.is_empty() { p.muted { (note) } }
            div.settings { (inputs) }
        }
    }
}
