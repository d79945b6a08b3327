//! The step and the loss of running jobs.

use super::metrics::format_number;
use crate::json;
use crate::output::{Format, Listing, column};
use crate::text::{self, NONE};
use yard_proto::v1::{self, TrainingStatus};

/// Such as `120/400`, `epoch 2: 20/40` or `epoch 2`; `None` without a step and an epoch.
fn position(status: &TrainingStatus) -> Option<String> {
    let total = status.total_steps.map_or(String::new(), |total| format!("/{total}"));
    let step = status.step.map(|step| format!("{step}{total}"));
    let epoch = status.epoch.map(|epoch| format!("epoch {epoch}"));
    epoch.into_iter().chain(step).reduce(|epoch, step| format!("{epoch}: {step}"))
}

fn position_and_age(status: &TrainingStatus) -> Option<String> {
    let age = status.age_ms.map(|age_ms| format!(" ({} ago)", text::duration(age_ms)));
    Some(position(status)? + &age.unwrap_or_default())
}

/// Such as `step 120/400 (3s ago), loss 0.31`.
#[must_use]
pub fn describe(status: &TrainingStatus) -> String {
    let label = if status.epoch.is_none() { "step " } else { "" };
    let step = position_and_age(status).map(|position| format!("{label}{position}"));
    let loss = status.loss.map(|loss| format!("loss {}", format_number(loss)));
    Vec::from_iter(step.into_iter().chain(loss)).join(", ")
}

/// Such as `last step 3s ago, loss 0.31`, for a place that shows the step already.
#[must_use]
pub fn describe_last_step(status: &TrainingStatus) -> String {
    let age = status.age_ms.map(|age_ms| format!("last step {} ago", text::duration(age_ms)));
    let loss = status.loss.map(|loss| format!("loss {}", format_number(loss)));
    Vec::from_iter(age.into_iter().chain(loss)).join(", ")
}

/// Adds the key `training` to the listing of `jobs`. A table gets the columns `STEP` and `LOSS` if
/// any job has a status.
pub fn add_to_listing(
    listing: &mut Listing,
    jobs: &[v1::Job],
    statuses: &[TrainingStatus],
    format: Format,
) {
    let has_columns = matches!(format, Format::Table | Format::Wide) && !statuses.is_empty();
    if has_columns {
        listing.columns.extend([column("STEP"), column("LOSS").right()]);
    }
    for (row, job) in listing.rows.iter_mut().zip(jobs) {
        let status = statuses.iter().find(|status| status.job_id == job.id);
        if job.state() == v1::JobState::Running {
            let training = status.map(json::TrainingStatus::from);
            json::add_fields(&mut row.value, json::JobTraining { training });
        }
        if has_columns {
            let loss = status.and_then(|status| status.loss).map(format_number);
            let cells = [status.and_then(position_and_age), loss];
            row.cells.extend(cells.map(|cell| cell.unwrap_or_else(|| NONE.into())));
        }
    }
}
