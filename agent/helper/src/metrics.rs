//! `yard report NAME=VALUE`: writes one line to the job's metrics socket.

use super::call::{ReportError, connect};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::path::Path;
use yard_text::json;

const REPLY_BYTES_MAX: u64 = 64 * 1024;

/// Reports `NAME=VALUE` arguments, and waits until the shim has accepted them.
///
/// # Errors
/// If an argument is invalid, the process is not part of a job, or a value is rejected.
pub fn report(
    metric_arguments: &[String],
    step: Option<u64>,
    total_steps: Option<u64>,
) -> Result<(), ReportError> {
    let mut fields = metric_arguments
        .iter()
        .map(|argument| to_json_field(argument))
        .collect::<Result<Vec<_>, _>>()?;
    // Prefer `RANK`, which a launcher such as torchrun sets for each process that it starts.
    let rank = ["RANK", "YARD_RANK"].iter().find_map(|name| std::env::var(name).ok()?.parse().ok());
    for (key, number) in [("step", step), ("total_steps", total_steps), ("_rank", rank)] {
        fields.extend(number.map(|number| format!("\"{key}\":{number}")));
    }
    let Some(socket) = std::env::var_os("YARD_METRICS_SOCKET") else {
        return Err(ReportError {
            exit_code: ReportError::USAGE,
            message: "cannot report metrics: YARD_METRICS_SOCKET is not set".into(),
            hint: "run it inside a job",
        });
    };
    match send_line(Path::new(&socket), &format!("{{{}}}\n", fields.join(","))) {
        Ok(errors) if errors.is_empty() => Ok(()),
        Ok(errors) => {
            let message = errors.trim().trim_start_matches("error: ").into();
            Err(ReportError { exit_code: ReportError::REFUSED, message, hint: "" })
        }
        Err(error) => Err(ReportError::unreachable(Path::new(&socket), &error)),
    }
}

/// Converts a `NAME=VALUE` argument to a member of a JSON object.
fn to_json_field(argument: &str) -> Result<String, ReportError> {
    let usage_error = |message| ReportError {
        exit_code: ReportError::USAGE,
        message,
        hint: "write a name and a number, as in: yard report loss=0.31 --step 400",
    };
    let (name, value) = argument
        .rsplit_once('=')
        .ok_or_else(|| usage_error(format!("{argument:?} is not NAME=VALUE")))?;
    let not_a_number =
        |_| usage_error(format!("the value of {name} is {value:?}, which is not a number"));
    let number: f64 = value.trim().parse().map_err(not_a_number)?;
    Ok(format!("{}:{number:?}", json::quote(name.trim())))
}

/// Sends a line to the shim. Returns its error messages, which are empty if it accepted the line.
fn send_line(socket: &Path, line: &str) -> io::Result<String> {
    let mut stream = connect(socket)?;
    stream.write_all(line.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    io::read_to_string(stream.take(REPLY_BYTES_MAX))
}
