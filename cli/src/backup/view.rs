//! Formats the descriptions of a backup, and the warnings about it.

use super::json::Backup;
use std::path::Path;
use yard_cli::failure::{Failure, exit};
use yard_common::ErrorCode;
use yard_coordinator::backup::{BackupHeader, Loss, Report};
use yard_present::json::to_value;
use yard_present::output::Item;
use yard_present::text;
use yard_present::view::format_fields;

/// Summarizes a saved backup in one line.
pub(crate) fn summary_line(header: &BackupHeader, file: &Path) -> String {
    let job_count = header.job_count;
    let unfinished_count = header.unfinished_job_count;
    let noun = if job_count == 1 { "job" } else { "jobs" };
    let cluster = header.cluster;
    let file = file.display();
    format!("{file}: cluster {cluster}, {job_count} {noun}, {unfinished_count} unfinished")
}

/// Formats a backup's header, which a restore shows before it reads the stored files.
pub(crate) fn format_header(header: &BackupHeader, secret_count: u64) -> String {
    format_fields(&header_rows(header, secret_count))
}

fn header_rows(header: &BackupHeader, secret_count: u64) -> Vec<(&'static str, String)> {
    let coordinators: Vec<String> =
        header.coordinators.iter().map(|(id, address)| format!("{id} at {address}")).collect();
    let secrets = match (header.has_sealing_keys, secret_count) {
        (true, _) => "with their keys".into(),
        (false, 0) => String::new(),
        (false, count) => format!("{count}, without their keys"),
    };
    vec![
        ("cluster", header.cluster.to_string()),
        // "life" is the released label for the incarnation.
        ("life", header.incarnation.to_string()),
        ("made", text::timestamp(header.created_wall_ms)),
        ("log", header.last_applied.index.to_string()),
        ("jobs", format!("{} live of {} known", header.unfinished_job_count, header.job_count)),
        ("nodes", header.node_count.to_string()),
        ("members", coordinators.join(", ")),
        ("secrets", secrets),
        ("version", format!("{}, feature level {}", header.program_version, header.feature_level)),
    ]
}

/// Describes a backup that was read completely, as text and as JSON.
pub(crate) fn verified_backup_item(header: &BackupHeader, report: &Report, source: &Path) -> Item {
    let id = header.cluster.to_string();
    let mut rows = header_rows(header, report.secret_count);
    rows.push(("stored", stored_item_counts(report)));
    rows.push(("complete", if report.is_complete() { "yes" } else { "no" }.into()));
    let source = source.display().to_string();
    rows.push(("source", source.clone()));
    let value = to_value(Backup::new(header, report, source));
    Item::new("Backup", id, value, format_fields(&rows))
}

/// Formats the numbers of code uploads, output copies, log copies and checkpoint parts.
pub(crate) fn stored_item_counts(report: &Report) -> String {
    let count_copies = |count: u64, kind: &str| match count {
        1 => format!("1 {kind} copy"),
        _ => format!("{count} {kind} copies"),
    };
    let code_uploads = text::count(report.code_count, "code upload");
    let checkpoint_parts = match report.checkpoint_count {
        0 => String::new(),
        count => format!(", {}", text::count(count, "checkpoint part")),
    };
    format!(
        "{code_uploads}, {}, {}{checkpoint_parts}",
        count_copies(report.output_count, "output"),
        count_copies(report.log_count, "log")
    )
}

/// A warning for each kind of data whose absence is expected, such as code that was left out on
/// request. The report describes a backup file, or a data directory that a restore reads instead of
/// one. Data that the bucket keeps gets only a note.
pub(crate) fn omission_warnings(report: &Report) -> Vec<String> {
    let is_backup_file = report.format.is_some();
    let source_kind = if is_backup_file { "backup" } else { "data directory" };
    let describe = |omission: Loss<'_>| {
        if omission.is_kept_in_bucket() {
            format!("note: {omission}")
        } else {
            format!("warning: not in the {source_kind}: {omission}")
        }
    };
    report.omitted.iter().map(describe).collect()
}

/// The [`omission_warnings`], and a warning if the backup has secrets without their keys.
pub(crate) fn all_warnings(header: &BackupHeader, report: &Report) -> Vec<String> {
    let mut lines = omission_warnings(report);
    if report.secret_count > 0 && !header.has_sealing_keys {
        lines.push(format!(
            "warning: the backup has {} without the encryption keys, so it cannot restore \
             secrets. Save a new one, or keep a copy of the coordinator's key directory",
            text::count(report.secret_count, "secret")
        ));
    }
    lines
}

/// Appends the list of missing data, if any, to `sentence`.
pub(crate) fn append_missing_data_list(sentence: &str, report: &Report) -> String {
    let list: String =
        report.missing.iter().map(|description| format!("\n  {description}")).collect();
    if list.is_empty() { sentence.into() } else { format!("{sentence}. These are missing:{list}") }
}

/// The failure for an incomplete backup: `sentence`, followed by the list of missing data.
pub(crate) fn incomplete_failure(sentence: &str, report: &Report, hint: &str) -> Failure {
    let failure = Failure::new(exit::FAILED, append_missing_data_list(sentence, report), hint);
    Failure { diagnostic: failure.diagnostic.with_code(ErrorCode::IncompleteBackup), ..failure }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_coordinator::backup::DataKind;

    #[test]
    fn data_that_the_bucket_keeps_is_no_reason_for_a_warning() {
        let describe = |kind| {
            let mut report = Report { format: Some(1), ..Report::default() };
            report.omitted.add(kind, "in the bucket", []);
            omission_warnings(&report).concat()
        };
        assert_eq!(describe(DataKind::KeptInBucket), "note: stored files: in the bucket");
        assert!(describe(DataKind::Other).starts_with("warning: not in the backup: "));
    }
}
