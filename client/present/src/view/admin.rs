//! Queues, pools, users, settings, contexts, and the cluster as a whole.

use super::{managed_pool, quota};
use crate::json::{self, to_value};
use crate::output::{Item, Listing, Row, Tone, column};
use crate::text::{self, NONE};
use serde_json::Value;
use yard_proto::v1;

fn yes(flag: bool) -> String {
    if flag { "yes".into() } else { "no".into() }
}

fn limit_ms(ms: Option<u64>) -> String {
    ms.map_or(NONE.into(), text::duration)
}

/// Queues as a list.
pub fn queues(queues: &[v1::Queue]) -> Listing {
    let columns = vec![
        column("NAME"),
        column("PRIO").right(),
        column("TAKES"),
        column("STARTS"),
        column("PENDING").right(),
        column("RUNNING").right(),
        column("GPUS").right(),
        column("LIMIT").right(),
        column("POOLS"),
        column("QUOTA").wide(),
        column("QUOTA PER USER").wide(),
    ];
    let row = |queue: &v1::Queue| {
        let settings = queue.settings.clone().unwrap_or_default();
        let held = queue.held.unwrap_or_default();
        let pools = settings.pools.join(",");
        Row {
            cells: vec![
                queue.name.clone(),
                settings.priority.to_string(),
                yes(settings.accepts),
                yes(settings.starts),
                queue.jobs_pending.to_string(),
                held.tasks.to_string(),
                text::gpus(held.gpu_parts),
                limit_ms(settings.time_limit_max_ms),
                if pools.is_empty() { "any".into() } else { pools },
                quota::cell(queue.limit.as_ref(), Some(&held)),
                quota::cell(queue.limit_each_owner.as_ref(), None),
            ],
            value: to_value(json::Queue::from(queue)),
            name: queue.name.clone(),
            tones: vec![(3, if settings.starts { Tone::Plain } else { Tone::Bad })],
        }
    };
    Listing { kind: "Queue", columns, rows: queues.iter().map(row).collect() }
}

/// The line of `yard queue show` for a queue that prefers spot pools; otherwise empty.
pub fn capacity_line(queue: &v1::Queue) -> &'static str {
    match queue.capacity_order() {
        v1::CapacityOrder::SpotFirst => "prefers spot pools, then reserved, then dedicated\n",
        v1::CapacityOrder::DedicatedFirst | v1::CapacityOrder::Unspecified => "",
    }
}

/// Workspaces as a list.
pub fn workspaces(workspaces: &[v1::Workspace]) -> Listing {
    let columns = vec![
        column("NAME"),
        column("JOBS").right(),
        column("RUNNING").right(),
        column("GPUS").right(),
        column("QUOTA").wide(),
    ];
    let row = |workspace: &v1::Workspace| {
        let held = workspace.held.unwrap_or_default();
        Row {
            cells: vec![
                workspace.name.clone(),
                held.jobs.to_string(),
                held.tasks.to_string(),
                text::gpus(held.gpu_parts),
                quota::cell(workspace.limit.as_ref(), Some(&held)),
            ],
            value: to_value(json::Workspace::from(workspace)),
            name: workspace.name.clone(),
            tones: Vec::new(),
        }
    };
    Listing { kind: "Workspace", columns, rows: workspaces.iter().map(row).collect() }
}

/// Pools as a list. If one of them is managed, the list has further columns.
pub fn pools(pools: &[v1::Pool]) -> Listing {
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
    let row = |pool: &v1::Pool| {
        let settings = pool.settings.clone().unwrap_or_default();
        let floor = pool.floor.as_ref();
        Row {
            cells: vec![
                pool.name.clone(),
                pool.nodes.to_string(),
                floor.map_or(NONE.into(), |floor| text::cpus(floor.cpu_milli)),
                floor.map_or(NONE.into(), |floor| text::bytes(floor.memory_bytes)),
                pool.floor_gpus.to_string(),
                if settings.lease_ms == 0 {
                    NONE.into()
                } else {
                    text::duration(settings.lease_ms)
                },
                super::setup::cell(pool),
                settings.image.clone().filter(|it| !it.is_empty()).unwrap_or(NONE.into()),
                settings.description.clone(),
            ],
            value: to_value(json::Pool::from(pool)),
            name: pool.name.clone(),
            tones: Vec::new(),
        }
    };
    let mut rows: Vec<Row> = pools.iter().map(row).collect();
    if pools.iter().any(|pool| pool.managed.is_some()) {
        columns.extend(managed_pool::TITLES.map(column));
        for (row, pool) in rows.iter_mut().zip(pools) {
            row.cells.extend(managed_pool::cells(pool.managed.as_ref()));
        }
    }
    Listing { kind: "Pool", columns, rows }
}

/// Volumes as a list.
pub fn volumes(volumes: &[v1::Volume]) -> Listing {
    let row = |volume: &v1::Volume| {
        let value: Value = serde_json::from_str(&volume.definition).unwrap_or_default();
        let text = |key: &str| value[key].as_str().unwrap_or(NONE).to_string();
        let options = value["options"].as_object().into_iter().flatten();
        let options =
            options.map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or("")));
        let options: Vec<String> = options.collect();
        let is = |key: &str| value[key].as_bool().unwrap_or(false);
        let mode = match (is("read_only"), is("public")) {
            (false, _) => "write",
            (true, false) => "read",
            (true, true) => "read, public",
        };
        Row {
            cells: vec![
                volume.name.clone(),
                text("kind"),
                text("source"),
                if options.is_empty() { NONE.into() } else { options.join(",") },
                text("secret"),
                mode.into(),
            ],
            value: to_value(json::Volume::from(volume)),
            name: volume.name.clone(),
            tones: Vec::new(),
        }
    };
    let titles = ["NAME", "KIND", "SOURCE", "OPTIONS", "SECRET", "FOR"];
    let columns = titles.map(column).into();
    Listing { kind: "Volume", columns, rows: volumes.iter().map(row).collect() }
}

/// Secrets as a list. There is no more to be known of them.
pub fn secrets(secrets: &[v1::SecretInfo]) -> Listing {
    let row = |secret: &v1::SecretInfo| Row {
        cells: vec![secret.name.clone(), secret.version.to_string(), secret.set_by.clone()],
        value: to_value(json::Secret::from(secret)),
        name: secret.name.clone(),
        tones: Vec::new(),
    };
    let columns = vec![column("NAME"), column("VERSION").right(), column("SET BY")];
    Listing { kind: "Secret", columns, rows: secrets.iter().map(row).collect() }
}

/// Users as a list.
pub fn users(users: &[v1::User]) -> Listing {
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
    let row = |user: &v1::User| {
        let grants: Vec<String> = user.grants.iter().map(grant).collect();
        let held = user.held.unwrap_or_default();
        let state = if user.disabled { "disabled" } else { "enabled" };
        Row {
            cells: vec![
                user.name.clone(),
                if grants.is_empty() { NONE.into() } else { grants.join(" ") },
                if user.unix_login.is_empty() { NONE.into() } else { user.unix_login.clone() },
                state.into(),
                held.jobs.to_string(),
                text::gpus(held.gpu_parts),
                held.tasks.to_string(),
                quota::cell(user.limit.as_ref(), Some(&held)),
            ],
            value: to_value(json::User::from(user)),
            name: user.name.clone(),
            tones: vec![(3, if user.disabled { Tone::Bad } else { Tone::Plain })],
        }
    };
    Listing { kind: "User", columns, rows: users.iter().map(row).collect() }
}

/// `admin`, or `user@team` for one workspace.
fn grant(grant: &v1::Grant) -> String {
    let role = text::role(grant.role).to_lowercase();
    match grant.workspace.as_str() {
        "" => role,
        workspace => format!("{role}@{workspace}"),
    }
}

/// Settings of the cluster.
pub fn settings(settings: &[v1::Setting]) -> Listing {
    let row = |setting: &v1::Setting| Row {
        cells: vec![setting.name.clone(), setting.value.clone()],
        value: to_value(json::Setting::from(setting)),
        name: setting.name.clone(),
        tones: Vec::new(),
    };
    let columns = vec![column("NAME"), column("VALUE")];
    Listing { kind: "Setting", columns, rows: settings.iter().map(row).collect() }
}

/// A cluster in the user's contexts file.
#[derive(Clone, Copy, Debug)]
pub struct ContextSummary<'a> {
    /// The name of the context.
    pub name: &'a str,
    /// Whether it is used by default.
    pub current: bool,
    /// `HOST:PORT` of its coordinators.
    pub addresses: &'a [String],
}

/// The contexts of a user.
pub fn contexts(contexts: &[ContextSummary<'_>]) -> Listing {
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

/// An invitation token.
pub fn token(token: &str, expires_wall_ms: u64) -> Item {
    let value = to_value(json::Invitation { token: token.into(), expires_wall_ms });
    Item::new("Token", token.into(), value, format!("{token}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn queues_say_what_they_do() {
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
        let text = queues(&[queue]).render(Format::Csv);
        assert_eq!(text.lines().nth(1), Some("gpu,3,yes,no,4,2,1.5,1d,any,-,-"));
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
        let text = users(&[user]).render(Format::Csv);
        assert_eq!(text.lines().nth(1), Some("ann,user admin@team,-,disabled,0,0,0,-"));
    }
}
