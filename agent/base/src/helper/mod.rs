//! The agent's side of the commands with which a job's processes call their shim. The commands are
//! in `yard-agent-helper`, and [`message`] has the shim's side of their calls.

pub mod message;

pub use yard_agent_helper::{batch, call, metrics, record};

/// The executable of the standalone helper; empty if the build machine could not link it.
pub const STANDALONE_HELPER_EXECUTABLE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/helper"));

#[cfg(test)]
mod tests {
    use super::call::{
        Report, ReportError, encode_dial_request, encode_report_request, send_and_read_reply,
    };
    use crate::helper::message::{JobReport, JobSocketReply, JobSocketRequest};
    use crate::wire;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    /// The helper has its own encoder.
    #[test]
    fn the_shim_decodes_the_hand_encoded_requests() {
        // These strings need CBOR length prefixes of different sizes.
        let arguments: Vec<String> = [0, 23, 24, 256, 70_000].map(|len| "é".repeat(len)).into();
        let expected_dial_request = JobSocketRequest {
            host: Some("n1".into()),
            arguments: arguments.clone(),
            report: None,
        };
        assert_eq!(
            minicbor::decode::<JobSocketRequest>(&encode_dial_request("n1", &arguments)).unwrap(),
            expected_dial_request
        );
        for checkpoint in [None, Some(("s3://a", u64::MAX))] {
            let report = Report {
                checkpoint,
                is_making_progress: checkpoint.is_none(),
                wait_for_publish: true,
            };
            let decoded: JobSocketRequest =
                minicbor::decode(&encode_report_request(report)).unwrap();
            let checkpoint = checkpoint.map(|(uri, step)| (uri.into(), step));
            let expected = JobReport {
                checkpoint,
                is_making_progress: report.is_making_progress,
                wait_for_publish: true,
            };
            assert_eq!((decoded.host, decoded.report), (None, Some(expected)));
        }
    }

    #[test]
    fn a_reply_is_received_even_if_the_request_was_not_fully_sent() {
        for (exit_code, error_message) in
            [(255, Some("too long".repeat(40))), (0, None), (-1, None)]
        {
            let (client, mut shim) = UnixStream::pair().unwrap();
            let reply = wire::encode_frame(&JobSocketReply {
                exit_code,
                error_message: error_message.clone(),
            });
            let shim_thread = std::thread::spawn(move || {
                shim.read_exact(&mut [0; 4]).unwrap();
                shim.write_all(&reply).unwrap();
            });
            let exit_code = u8::try_from(exit_code).unwrap_or(255);
            assert_eq!(
                send_and_read_reply(client, &vec![0; 4 << 20]).unwrap(),
                (exit_code, error_message)
            );
            shim_thread.join().unwrap();
        }
    }

    #[test]
    fn the_standalone_helper_is_static_and_parses_the_report_flags() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("yard");
        // Copy in another process: a file cannot be executed while any thread or fork of this
        // process has it open for writing.
        let built_helper = concat!(env!("OUT_DIR"), "/helper");
        assert!(
            std::process::Command::new("cp")
                .arg(built_helper)
                .arg(&path)
                .status()
                .unwrap()
                .success()
        );
        assert_eq!(crate::elf::needed_libraries(&path), Vec::<String>::new());
        let run_for_exit_code = |arguments: &[&str]| {
            let mut command = std::process::Command::new(&path);
            command.env("YARD_SOCKET", "/none/sock").env("YARD_CHECKPOINT_DIR", directory.path());
            command.args(arguments).output().unwrap().status.code()
        };
        for (arguments, exit_code) in [
            (
                &["report", "--checkpoint", "yard", "--step=3", "--wait"][..],
                ReportError::UNREACHABLE,
            ),
            (&["report", "--checkpoint=gone", "--step", "3"], ReportError::NOT_FOUND),
            (&["report", "--checkpoint", "yard"], ReportError::USAGE),
            (&["ls"], ReportError::USAGE),
        ] {
            assert_eq!(run_for_exit_code(arguments), Some(exit_code.into()), "{arguments:?}");
        }
    }
}
