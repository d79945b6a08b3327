//! The connection of a command to its cluster, with the output format and the SDK's callbacks.

use crate::args::GlobalArgs;
use crate::download_progress::{show_download_progress, show_upload_progress};
use crate::failure::Failure;
use crate::input::read_stdin_text;
use crate::output::{print_message, print_to_stdout};
use std::io::IsTerminal;
use std::ops::Deref;
use std::sync::Arc;
use yard_client::ClientError;
use yard_present::output::{Format, Item, Listing, Row, render_object};
use yard_proto::v1;
use yard_sdk::pages::{self, Rows};
use yard_sdk::{Cluster, ConnectOptions, Error, Notice as SdkMessage};

/// The smallest upload for which a note is printed. Smaller ones finish too quickly to need it.
const UPLOAD_NOTE_BYTES_MIN: u64 = 16 << 20;

/// A cluster, and the format in which results are printed.
#[derive(Debug)]
pub struct Session {
    cluster: Cluster,
    pub(crate) format: Format,
}

impl Deref for Session {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Session {
    /// Connects to the cluster that the flags and the environment select.
    ///
    /// # Errors
    /// If no context is configured, or its certificate cannot be read.
    pub async fn open(global_args: &GlobalArgs) -> Result<Session, Failure> {
        Ok(Session {
            cluster: connect(global_args).await?,
            format: global_args.output.unwrap_or_default(),
        })
    }

    /// Prints a list.
    pub(crate) fn print_list(&self, listing: &Listing) -> Result<(), Failure> {
        print_to_stdout(&listing.render_with_numbers(self.format))
    }

    /// Prints one object.
    pub(crate) fn print_item(&self, item: &Item) -> Result<(), Failure> {
        print_to_stdout(&item.render(self.format))
    }

    /// Prints one row of a list as an object of the type `kind`, such as `Job`. The table formats
    /// print `text` instead.
    pub(crate) fn print_row(
        &self,
        kind: &'static str,
        row: &Row,
        text: &str,
    ) -> Result<(), Failure> {
        print_to_stdout(&render_object(kind, row, text, self.format))
    }
}

/// Connects with callbacks that use the standard streams.
pub(crate) async fn connect(global_args: &GlobalArgs) -> Result<Cluster, Error> {
    let options = ConnectOptions {
        context: global_args.context.clone(),
        address: global_args.address.clone(),
        on_notice: Arc::new(print_sdk_message),
        on_wait: note_coordinator_wait,
        // If the user gives `-` in place of a job, the list of jobs is read from standard input.
        job_list: read_stdin_text,
    };
    let cluster = Cluster::connect_with(options).await?;
    Ok(cluster
        .on_download_progress(show_download_progress)
        .on_upload_progress(show_upload_progress))
}

/// Prints the SDK's message for the user (which the SDK calls a `Notice`) on standard error. Omits
/// the message about a small upload.
pub(crate) fn print_sdk_message(message: SdkMessage) {
    if !matches!(message, SdkMessage::Uploading { bytes, .. } if bytes < UPLOAD_NOTE_BYTES_MIN) {
        print_message(&message.to_string());
    }
}

/// Notes that no coordinator has answered yet, if standard error is a terminal.
pub fn note_coordinator_wait(reason: &str) {
    if std::io::stderr().is_terminal() {
        print_message(&format!("note: waiting for a coordinator ({reason})"));
    }
}

/// Notes why a stream of logs or file contents is stalled. A stall may be long, so the note is
/// printed even without a terminal.
pub(crate) fn note_stream_wait(reason: &str) {
    print_message(&format!("note: waiting: {}", yard_present::text::sanitize(reason)));
}

/// Fetches all pages of a list. Prints a note if the list is truncated.
pub(crate) async fn fetch_all_pages<T, F>(
    fetch_page: impl FnMut(v1::Page) -> F,
) -> Result<Rows<T>, Failure>
where
    F: Future<Output = Result<(Vec<T>, Option<v1::PageInfo>), ClientError>>,
{
    Ok(pages::all_pages(print_sdk_message, fetch_page).await?)
}
