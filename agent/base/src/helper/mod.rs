//! What processes of a job ask of their shim: `yard report`, and the program that stands in for
//! `ssh`.
//!
//! On a node these are verbs of `yard` itself. In an image they are a small program that needs no
//! library there: `build.rs` makes it of `main.rs` and the same [`call`], which so uses nothing but
//! the standard library.

pub mod batch;
pub mod call;
pub mod message;
pub mod metrics;
pub mod record;

/// That program; empty: the machine that built this one could not link it.
pub const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/helper"));

#[cfg(test)]
mod tests {
    use super::call::{Refusal, Report, dial_request, exchange, report_request};
    use crate::helper::message::{JobReport, RshReply, RshRequest};
    use crate::wire;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    #[test]
    fn requests_are_what_the_shim_reads() {
        let words: Vec<String> = [0, 23, 24, 256, 70_000].map(|len| "é".repeat(len)).into();
        let dial = RshRequest { host: Some("n1".into()), words: words.clone(), report: None };
        assert_eq!(minicbor::decode::<RshRequest>(&dial_request("n1", &words)).unwrap(), dial);
        for checkpoint in [None, Some(("s3://a", u64::MAX))] {
            let report = Report { checkpoint, progress: checkpoint.is_none(), waits: true };
            let read: RshRequest = minicbor::decode(&report_request(report)).unwrap();
            let checkpoint = checkpoint.map(|(uri, step)| (uri.into(), step));
            let sent = JobReport { checkpoint, progress: report.progress, waits: true };
            assert_eq!((read.host, read.report), (None, Some(sent)));
        }
    }

    #[test]
    fn a_reply_is_heard_also_before_all_was_said() {
        for (code, problem) in [(255, Some("too long".repeat(40))), (0, None), (-1, None)] {
            let (ours, mut shim) = UnixStream::pair().unwrap();
            let reply = wire::frame(&RshReply { code, problem: problem.clone() });
            let answers = std::thread::spawn(move || {
                shim.read_exact(&mut [0; 4]).unwrap();
                shim.write_all(&reply).unwrap();
            });
            let code = u8::try_from(code).unwrap_or(255);
            assert_eq!(exchange(ours, &vec![0; 4 << 20]).unwrap(), (code, problem));
            answers.join().unwrap();
        }
    }

    #[test]
    fn the_program_for_images_needs_no_library_and_reads_the_flags_of_the_verb() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("yard");
        // By another process: a file that a thread of this one has open cannot be run.
        let from = concat!(env!("OUT_DIR"), "/helper");
        assert!(std::process::Command::new("cp").arg(from).arg(&path).status().unwrap().success());
        assert_eq!(crate::elf::needed(&path), Vec::<String>::new());
        let run = |words: &[&str]| {
            let mut command = std::process::Command::new(&path);
            command.env("YARD_SOCKET", "/none/sock").env("YARD_CHECKPOINT_DIR", folder.path());
            command.args(words).output().unwrap().status.code()
        };
        for (words, code) in [
            (&["report", "--checkpoint", "yard", "--step=3", "--wait"][..], Refusal::UNREACHABLE),
            (&["report", "--checkpoint=gone", "--step", "3"], Refusal::NOT_FOUND),
            (&["report", "--checkpoint", "yard"], Refusal::USAGE),
            (&["ls"], Refusal::USAGE),
        ] {
            assert_eq!(run(words), Some(code.into()), "{words:?}");
        }
    }
}
