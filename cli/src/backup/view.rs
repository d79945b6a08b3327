//! The text that describes a backup.

use super::json::Backup;
use std::path::Path;
use yard_cli::failure::{Failure, exit};
use yard_common::ErrorCode;
use yard_coordinator::backup::{BackupHead, Report};
use yard_present::json::to_value;
use yard_present::output::Item;
use yard_present::text;
use yard_present::view::facts;

/// A backup that was written, in one line.
pub(crate) fn line(head: &BackupHead, file: &Path) -> String {
    let jobs = head.jobs;
    let live = head.jobs_live;
    let noun = if jobs == 1 { "job" } else { "jobs" };
    let cluster = head.cluster;
    let file = file.display();
    format!("{file}: cluster {cluster}, {jobs} {noun}, {live} unfinished")
}

/// The head of a backup, as a restore shows it before it reads the stored files.
pub(crate) fn head(head: &BackupHead, secrets: u64) -> String {
    facts(&head_facts(head, secrets))
}

fn head_facts(head: &BackupHead, secrets: u64) -> Vec<(&'static str, String)> {
    let members = head.members.iter();
    let places: Vec<String> = members.map(|(id, at)| format!("{id} at {at}")).collect();
    let secrets = match (head.has_secret_keys, secrets) {
        (true, _) => "with their keys, encrypted with a passphrase".into(),
        (false, 0) => String::new(),
        (false, count) => format!("{count}, without their keys"),
    };
    vec![
        ("cluster", head.cluster.to_string()),
        ("life", head.incarnation.to_string()),
        ("made", text::moment(head.wall_ms)),
        ("log", head.last.index.to_string()),
        ("jobs", format!("{} live of {} known", head.jobs_live, head.jobs)),
        ("nodes", head.nodes.to_string()),
        ("members", places.join(", ")),
        ("secrets", secrets),
        ("version", format!("{}, feature level {}", head.version, head.feature_level)),
    ]
}

/// A backup that was read completely.
pub(crate) fn verified(head: &BackupHead, report: &Report) -> Item {
    let id = head.cluster.to_string();
    let mut rows = head_facts(head, report.secrets);
    rows.push(("stored", stored(report)));
    rows.push(("complete", if report.is_complete() { "yes" } else { "no" }.into()));
    let value = to_value(Backup::new(head, report));
    Item::new("Backup", id, value, facts(&rows))
}

/// The numbers of stored items.
pub(crate) fn stored(report: &Report) -> String {
    let copies = |count: u64, of: &str| match count {
        1 => format!("1 {of} copy"),
        _ => format!("{count} {of} copies"),
    };
    let code = text::count(report.code, "code upload");
    format!("{code}, {}, {}", copies(report.outputs, "output"), copies(report.logs, "log"))
}

/// A line for each kind of data that was left out.
pub(crate) fn omitted(report: &Report) -> Vec<String> {
    let source = if report.format.is_some() { "backup" } else { "data directory" };
    report.omitted.iter().map(|loss| format!("warning: not in the {source}: {loss}")).collect()
}

/// The same, and a line about secrets that the backup alone cannot restore.
pub(crate) fn warnings(head: &BackupHead, report: &Report) -> Vec<String> {
    let mut lines = omitted(report);
    if report.secrets > 0 && !head.has_secret_keys {
        lines.push(format!(
            "warning: the backup has {} without the encryption keys, so it cannot restore \
             secrets. Save it with --keys, or keep a copy of the coordinator's key directory",
            text::count(report.secrets, "secret")
        ));
    }
    lines
}

/// A sentence, followed by the list of missing data.
pub(crate) fn missing(sentence: &str, report: &Report) -> String {
    let list: String = report.missing.iter().map(|loss| format!("\n  {loss}")).collect();
    if list.is_empty() { sentence.into() } else { format!("{sentence}. These are missing:{list}") }
}

/// The same as a failure.
pub(crate) fn incomplete(sentence: &str, report: &Report, hint: &str) -> Failure {
    let failure = Failure::new(exit::REFUSED, missing(sentence, report), hint);
    Failure { code: Some(ErrorCode::IncompleteBackup.to_string()), ..failure }
}
