//! The listings of queues, workspaces, pools, volumes, secrets, users, settings and contexts, and
//! the output of a new token.
//!
//! In the API's types, `held` is the usage that counts toward a quota, and a pool's `floor` is the
//! smallest amount of each resource on any of its nodes.

use super::managed_pool;
use super::quota::Quotas;
use crate::json::{self, to_value};
use crate::output::{Item, Listing, Row, Tone, column};
use crate::text::{self, NONE};
use serde_json::Value;
use yard_proto::v1;

fn yes_or_no(flag: bool) -> String {
    if flag { "yes".into() } else { "no".into() }
}

fn time_limit_cell(time_limit_ms: Option<u64>) -> String {
    time_limit_ms.map_or(NONE.into(), text::duration)
}

/// The listing of queues.
pub fn queue_listing(queues: &[v1::Queue]) -> Listing {
    const STARTS_COLUMN: usize = 3;
    let columns = vec![
        column("NAME"),
        column("PRIO").right(),
        column("ACCEPTS").with_csv_title("takes"),
        column("STARTS"),
        column("PENDING").right(),
        column("RUNNING").right(),
        column("GPUS").right(),
        column("LIMIT").right(),
        column("POOLS"),
        column("QUOTA").wide(),
        column("QUOTA PER USER").wide(),
        column("PREEMPTION").wide(),
        column("FAIR SHARE").wide(),
    ];
    let to_row = |queue: &v1::Queue| {
        let settings = queue.settings.clone().unwrap_or_default();
        let usage = queue.held.unwrap_or_default();
        let pools = settings.pools.join(",");
        let policy = queue.policy.unwrap_or_default();
        Row {
            cells: vec![
                queue.name.clone(),
                settings.priority.to_string(),
                yes_or_no(settings.accepts),
                yes_or_no(settings.starts),
                queue.jobs_pending.to_string(),
                usage.tasks.to_string(),
                text::gpus(usage.gpu_parts),
                time_limit_cell(settings.time_limit_max_ms),
                if pools.is_empty() { "any".into() } else { pools },
                Quotas::of_queue(queue).cell(),
                Quotas::of_each_user(queue).cell(),
                yes_or_no(policy.preemption()),
                yes_or_no(policy.fair_share()),
            ],
            value: to_value(json::Queue::from(queue)),
            name: queue.name.clone(),
            tones: vec![(STARTS_COLUMN, if settings.starts { Tone::Plain } else { Tone::Bad })],
        }
    };
    Listing { kind: "Queue", columns, rows: queues.iter().map(to_row).collect() }
}

/// The line of `yard queue show` for a queue that prefers spot pools; otherwise empty.
pub fn capacity_order_line(queue: &v1::Queue) -> &'static str {
    match queue.capacity_order() {
        v1::CapacityOrder::SpotFirst => "prefers spot pools, then reserved, then dedicated\n",
        v1::CapacityOrder::DedicatedFirst | v1::CapacityOrder::Unspecified => "",
    }
}

/// The listing of workspaces.
pub fn workspace_listing(workspaces: &[v1::Workspace]) -> Listing {
    let columns = vec![
        column("NAME"),
        column("JOBS").right(),
        column("RUNNING").right(),
        column("GPUS").right(),
        column("QUOTA").wide(),
    ];
    let to_row = |workspace: &v1::Workspace| {
        let usage = workspace.held.unwrap_or_default();
        Row {
            cells: vec![
                workspace.name.clone(),
                usage.jobs.to_string(),
                usage.tasks.to_string(),
                text::gpus(usage.gpu_parts),
                Quotas::of_workspace(workspace).cell(),
            ],
            value: to_value(json::Workspace::from(workspace)),
            name: workspace.name.clone(),
            tones: Vec::new(),
        }
    };
    Listing { kind: "Workspace", columns, rows: workspaces.iter().map(to_row).collect() }
}

/// The listing of pools. It has additional columns if any pool is managed.
pub fn pool_listing(pools: &[v1::Pool]) -> Listing {
    let mut columns = vec![
        column("NAME"),
        column("NODES").right(),
        column("CPUS").right(),
        column("MEM").right(),
        column("GPUS").right(),
        column("LEASE").right(),
        column("SETUP"),
        column("IMAGE").wide(),
        column("DESCRIPTION"),
    ];
    let to_row = |pool: &v1::Pool| {
        let settings = pool.settings.clone().unwrap_or_default();
        let node_minimum = pool.floor.as_ref();
        Row {
            cells: vec![
                pool.name.clone(),
                pool.nodes.to_string(),
                node_minimum.map_or(NONE.into(), |amounts| text::cpus(amounts.cpu_milli)),
                node_minimum.map_or(NONE.into(), |amounts| text::bytes(amounts.memory_bytes)),
                pool.floor_gpus.to_string(),
                if settings.lease_ms == 0 {
                    NONE.into()
                } else {
                    text::duration(settings.lease_ms)
                },
                super::setup::cell(pool),
                settings.image.clone().filter(|image| !image.is_empty()).unwrap_or(NONE.into()),
                settings.description.clone(),
            ],
            value: to_value(json::Pool::from(pool)),
            name: pool.name.clone(),
            tones: Vec::new(),
        }
    };
    let mut rows: Vec<Row> = pools.iter().map(to_row).collect();
    if pools.iter().any(|pool| pool.managed.is_some()) {
        columns.extend(managed_pool::COLUMN_TITLES.map(column));
        for (row, pool) in rows.iter_mut().zip(pools) {
            row.cells.extend(managed_pool::cells(pool.managed.as_ref()));
        }
    }
    Listing { kind: "Pool", columns, rows }
}

/// The listing of volumes.
pub fn volume_listing(volumes: &[v1::Volume]) -> Listing {
    let to_row = |volume: &v1::Volume| {
        let definition: Value = serde_json::from_str(&volume.definition).unwrap_or_default();
        let string_field = |key: &str| definition[key].as_str().unwrap_or(NONE).to_string();
        let bool_field = |key: &str| definition[key].as_bool().unwrap_or(false);
        let option_entries = definition["options"].as_object().into_iter().flatten();
        let options: Vec<String> = option_entries
            .map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or("")))
            .collect();
        let access_mode = match (bool_field("read_only"), bool_field("public")) {
            (false, _) => "write",
            (true, false) => "read",
            (true, true) => "read, public",
        };
        Row {
            cells: vec![
                volume.name.clone(),
                string_field("kind"),
                string_field("source"),
                if options.is_empty() { NONE.into() } else { options.join(",") },
                string_field("secret"),
                access_mode.into(),
            ],
            value: to_value(json::Volume::from(volume)),
            name: volume.name.clone(),
            tones: Vec::new(),
        }
    };
    let titles = ["NAME", "KIND", "SOURCE", "OPTIONS", "SECRET", "FOR"];
    let columns = titles.map(column).into();
    Listing { kind: "Volume", columns, rows: volumes.iter().map(to_row).collect() }
}

/// The listing of secrets. The API never returns their values.
pub fn secret_listing(secrets: &[v1::SecretInfo]) -> Listing {
    let to_row = |secret: &v1::SecretInfo| Row {
        cells: vec![secret.name.clone(), secret.version.to_string(), secret.set_by.clone()],
        value: to_value(json::Secret::from(secret)),
        name: secret.name.clone(),
        tones: Vec::new(),
    };
    let columns = vec![column("NAME"), column("VERSION").right(), column("SET BY")];
    Listing { kind: "Secret", columns, rows: secrets.iter().map(to_row).collect() }
}

/// The listing of users.
pub fn user_listing(users: &[v1::User]) -> Listing {
    const STATE_COLUMN: usize = 3;
    let columns = vec![
        column("NAME"),
        column("ROLE"),
        column("UNIX"),
        column("STATE"),
        column("JOBS").right(),
        column("GPUS").right(),
        column("RUNNING").right().wide(),
        column("QUOTA").wide(),
    ];
    let to_row = |user: &v1::User| {
        let grants: Vec<String> = user.grants.iter().map(format_grant).collect();
        let usage = user.held.unwrap_or_default();
        let state = if user.disabled { "disabled" } else { "enabled" };
        Row {
            cells: vec![
                user.name.clone(),
                if grants.is_empty() { NONE.into() } else { grants.join(" ") },
                if user.unix_login.is_empty() { NONE.into() } else { user.unix_login.clone() },
                state.into(),
                usage.jobs.to_string(),
                text::gpus(usage.gpu_parts),
                usage.tasks.to_string(),
                Quotas::of_user(user).cell(),
            ],
            value: to_value(json::User::from(user)),
            name: user.name.clone(),
            tones: vec![(STATE_COLUMN, if user.disabled { Tone::Bad } else { Tone::Plain })],
        }
    };
    Listing { kind: "User", columns, rows: users.iter().map(to_row).collect() }
}

/// Formats a role: `admin` if it is cluster-wide, or `user@team` if it is for one workspace.
fn format_grant(grant: &v1::Grant) -> String {
    let role = text::role(grant.role).to_lowercase();
    match grant.workspace.as_str() {
        "" => role,
        workspace => format!("{role}@{workspace}"),
    }
}

/// The listing of the cluster's settings.
pub fn setting_listing(settings: &[v1::Setting]) -> Listing {
    let to_row = |setting: &v1::Setting| Row {
        cells: vec![setting.name.clone(), setting.value.clone()],
        value: to_value(json::Setting::from(setting)),
        name: setting.name.clone(),
        tones: Vec::new(),
    };
    let columns = vec![column("NAME"), column("VALUE")];
    Listing { kind: "Setting", columns, rows: settings.iter().map(to_row).collect() }
}

/// A cluster in the user's contexts file.
#[derive(Clone, Copy, Debug)]
pub struct ContextSummary<'a> {
    /// The name of the context.
    pub name: &'a str,
    /// Whether commands use this context by default.
    pub current: bool,
    /// The addresses of the cluster's coordinators, as `HOST:PORT`.
    pub addresses: &'a [String],
}

/// The listing of a user's contexts. A `*` marks the current one.
pub fn context_listing(contexts: &[ContextSummary<'_>]) -> Listing {
    let rows = contexts.iter().map(|&ContextSummary { name, current, addresses }| Row {
        cells: vec![if current { "*" } else { "" }.into(), name.into(), addresses.join(",")],
        value: to_value(json::Context {
            name: name.into(),
            current,
            addresses: addresses.to_vec(),
        }),
        name: name.into(),
        tones: Vec::new(),
    });
    let columns = vec![column(""), column("NAME"), column("ADDRESSES")];
    Listing { kind: "Context", columns, rows: rows.collect() }
}

/// Like [`context_listing`], with a column for SSH tunnels if any context has one.
pub fn context_details_listing(contexts: &[json::ContextDetails]) -> Listing {
    let summaries = contexts.iter().map(|json::ContextDetails { context, .. }| ContextSummary {
        name: &context.name,
        current: context.current,
        addresses: &context.addresses,
    });
    let mut listing = context_listing(&summaries.collect::<Vec<_>>());
    let has_tunnel = contexts.iter().any(|details| !details.ssh.is_empty());
    listing.columns.extend(has_tunnel.then(|| column("SSH")));
    for (row, details) in listing.rows.iter_mut().zip(contexts) {
        let hosts = if details.ssh.is_empty() { NONE.into() } else { details.ssh.join(",") };
        row.cells.extend(has_tunnel.then_some(hosts));
        row.value = to_value(details);
    }
    listing
}

/// The output of a command that creates a token with an expiry time, such as a login token.
pub fn expiring_token_item(token: &str, expires_wall_ms: u64) -> Item {
    let value = to_value(json::Invitation { token: token.into(), expires_wall_ms });
    Item::new("Token", token.into(), value, format!("{token}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn queue_row_shows_settings_and_usage() {
        let queue = v1::Queue {
            name: "gpu".into(),
            settings: Some(v1::QueueSettings {
                accepts: true,
                starts: false,
                priority: 3,
                time_limit_max_ms: Some(86_400_000),
                ..v1::QueueSettings::default()
            }),
            jobs_pending: 4,
            held: Some(v1::Holding { gpu_parts: 15_000, tasks: 2, ..v1::Holding::default() }),
            ..v1::Queue::default()
        };
        let text = queue_listing(&[queue]).render(Format::Csv);
        assert!(text.starts_with("name,prio,takes,starts,"), "{text}");
        assert_eq!(text.lines().nth(1), Some("gpu,3,yes,no,4,2,1.5,1d,any,-,-,no,no"));
    }

    #[test]
    fn users_show_roles_and_workspaces() {
        let grant = |workspace: &str, role: v1::Role| v1::Grant {
            workspace: workspace.into(),
            role: role.into(),
        };
        let user = v1::User {
            name: "ann".into(),
            grants: vec![grant("", v1::Role::User), grant("team", v1::Role::Admin)],
            disabled: true,
            ..v1::User::default()
        };
        let text = user_listing(&[user]).render(Format::Csv);
        assert_eq!(text.lines().nth(1), Some("ann,user admin@team,-,disabled,0,0,0,-"));
    }
}
