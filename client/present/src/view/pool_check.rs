//! The table of `yard pool check`. A finding here is the result of one check, which may be `Ok`.

use crate::json::{self, to_value};
use crate::output::{Listing, Row, Tone, column};
use yard_proto::v1::{FindingOutcome, PoolFinding};

/// The index of the `RESULT` column in [`listing`].
const RESULT_COLUMN: usize = 1;

/// The table of findings, grouped by subject in the order in which the subjects first appear.
pub fn listing(findings: &[PoolFinding]) -> Listing {
    let mut rows: Vec<Row> = findings.iter().map(row).collect();
    // The name of a row is its finding's subject.
    rows.sort_by_key(|row| findings.iter().position(|finding| finding.subject == row.name));
    Listing {
        kind: "PoolFinding",
        columns: vec![column("CHECK"), column("RESULT"), column("DETAILS")],
        rows,
    }
}

fn row(finding: &PoolFinding) -> Row {
    let (outcome, tone) = match finding.outcome() {
        FindingOutcome::Ok => ("Ok", Tone::Good),
        // There is no tone for warnings, so they use the color of `Tone::Busy`.
        FindingOutcome::Warning | FindingOutcome::Unspecified => ("Warning", Tone::Busy),
        FindingOutcome::Failed => ("Failed", Tone::Bad),
    };
    let PoolFinding { subject, message, .. } = finding;
    Row {
        cells: vec![subject.clone(), outcome.into(), message.clone()],
        value: to_value(json::PoolFinding {
            subject: subject.clone(),
            outcome,
            message: message.clone(),
        }),
        name: subject.clone(),
        tones: vec![(RESULT_COLUMN, tone)],
    }
}
