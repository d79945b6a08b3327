//! `yard items`: prints the items of a manifest, the file that lists what a batch scoring job
//! scores. The Python SDK runs this command to read manifests.

use crate::failure::Failure;
use crate::output::print_warnings;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use yard_common::item_manifest::{ManifestError, ManifestReader};

/// Prints each item of the manifest at `path` as one line of JSON.
pub(crate) fn items(path: &Path) -> Result<u8, Failure> {
    let name = path.to_string_lossy();
    let invalid = |ManifestError { problem, fix }| {
        Failure::usage(format!("cannot read {name}: {problem}"), fix)
    };
    let file = File::open(path).map_err(|error| {
        invalid(ManifestError { problem: error.to_string(), fix: "check the path" })
    })?;
    let mut reader = ManifestReader::new(&name, file).map_err(invalid)?;
    // Write to stdout directly: `print_to_stdout` would remove control characters from the values.
    let mut stdout = BufWriter::new(io::stdout().lock());
    let mut write_result = Ok(());
    while write_result.is_ok()
        && let Some(item) = reader.next_item().map_err(invalid)?
    {
        write_result = writeln!(stdout, "{item}");
    }
    let with_name = |warning: &String| format!("{name}: {warning}");
    print_warnings(&reader.warnings().iter().map(with_name).collect::<Vec<_>>());
    match write_result.and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::local(&error, "is the disk full?"))
        }
        Ok(()) | Err(_) => Ok(0),
    }
}
