//! `yard top`: shows the resource usage of running jobs.

use crate::args::TopArgs;
use crate::failure::Failure;
use crate::output::{print_message, print_to_stdout};
use crate::session::Session;
use crate::terminal;
use std::time::Duration;
use yard_present::output::Format;
use yard_present::view;
use yard_proto::v1;
use yard_sdk::select::resolve;

/// The time between two refreshes of the table.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The escape sequence that clears a terminal's screen.
pub(super) const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Runs `yard top`. On a terminal, refreshes the table until Ctrl-C; otherwise prints it once.
pub(crate) async fn top(session: &Session, args: &TopArgs) -> Result<u8, Failure> {
    let selected_jobs =
        if args.jobs.is_empty() { Vec::new() } else { resolve(session, &args.jobs).await? };
    let job_ids: Result<Vec<u64>, _> =
        selected_jobs.iter().map(|selected| selected.whole_job_id("top")).collect();
    let request = v1::LatestSamplesRequest { job_ids: job_ids?, all_users: args.all_users };
    let is_per_node = args.nodes;
    let is_table = matches!(session.format, Format::Table | Format::Wide);
    if args.once || !is_table || !terminal::is_interactive() {
        let response = session.client.samples(request).await?;
        session.print_list(&view::top::listing(&response.samples, is_per_node))?;
        missing_row_notes(&response).iter().for_each(|note| print_message(note));
        return Ok(0);
    }
    let mut interrupts = super::run::listen_for_interrupts()?;
    loop {
        let response = session.client.samples(request.clone()).await?;
        let table = view::top::listing(&response.samples, is_per_node).render(session.format);
        let footer: String =
            missing_row_notes(&response).into_iter().map(|note| format!("{note}\n")).collect();
        print_to_stdout(&format!("{CLEAR_SCREEN}{table}{footer}"))?;
        tokio::select! {
            () = tokio::time::sleep(REFRESH_INTERVAL) => {}
            _ = interrupts.recv() => return Ok(0),
        }
    }
}

/// Notes about rows that are missing from the table.
fn missing_row_notes(response: &v1::LatestSamplesResponse) -> Vec<String> {
    let mut notes = Vec::new();
    if !response.missing_nodes.is_empty() {
        let nodes = response.missing_nodes.join(", ");
        notes.push(format!("note: no response from {nodes}"));
    }
    let is_truncated = response.more;
    if is_truncated {
        notes.push("note: the list is truncated; name the jobs to show".to_string());
    }
    notes
}
