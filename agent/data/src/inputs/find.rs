//! The program that looks for the inputs of a job: `yard find-inputs`, as the job's user.

use super::{ABSENT, Input, LACKS, Location, Order, THERE};
use nix::unistd::{AccessFlags, access};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::ExitCode;
use yard_agent_base::cache::take_order;
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_common::spec::nearest;

/// Names of a directory that are looked at, and those that are told.
const NAMES_MAX: usize = 10_000;
const TOLD_MAX: usize = 3;

/// Runs it.
#[must_use]
pub fn main() -> ExitCode {
    match take_order().and_then(|(order, mut answer)| find(&order, &mut |line| answer.add(line))) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(why)) => {
            eprintln!("{why}");
            ExitCode::from(EXIT_JOB_ERROR)
        }
        Err(error) => {
            eprintln!("inputs: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Looks for all of them. Returns a mistake of the job.
fn find(
    order: &Order,
    answer: &mut dyn FnMut(&str) -> io::Result<()>,
) -> io::Result<Option<String>> {
    for (at, input) in order.inputs.iter().enumerate() {
        let (id, path) = (&input.spec.id, Path::new(&input.path));
        let Some(lack) = look(path, input, &order.node)? else {
            if let Some(other) = input.other.as_deref().filter(|other| Path::new(other).exists()) {
                let why = format!("ambiguous path: both {} and {other} exist", path.display());
                let fix = "use an absolute path, or mount the volume elsewhere";
                return Ok(Some(format!("inputs.{id}: {}: {why}; {fix}", input.spec.path)));
            }
            answer(THERE)?;
            continue;
        };
        let why = format!("inputs.{id}: {}", lack.why);
        match input.lies {
            _ if lack.is_final => return Ok(Some(why)),
            _ if input.spec.optional => answer(ABSENT)?,
            Location::OnNode => {
                answer(&format!("{LACKS} {at} {why}"))?;
                return Ok(None);
            }
            Location::OnVolume | Location::InCode | Location::InTemp => return Ok(Some(why)),
        }
    }
    Ok(None)
}

/// Why an input is of no use.
struct Lack {
    why: String,
    /// Whether the job has to be changed, and neither goes elsewhere nor does without it.
    is_final: bool,
}

/// Looks for one; none: it is there. An error is one of the node or of a server.
fn look(path: &Path, input: &Input, node: &str) -> io::Result<Option<Lack>> {
    let closed = |why: String| Ok(Some(Lack { why, is_final: true }));
    // What travels with the job people know by the path that they wrote.
    let root =
        input.path.strip_suffix(&*input.spec.path).filter(|_| input.lies == Location::InCode);
    let plain = |text: String| root.map_or(text.clone(), |root| text.replace(root, ""));
    let shown = plain(input.path.clone());
    let wanted = match path.metadata() {
        Ok(found) if found.is_dir() => AccessFlags::R_OK | AccessFlags::X_OK,
        Ok(_) => AccessFlags::R_OK,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            let place = match input.lies {
                Location::OnNode => format!("does not exist on node {node}"),
                Location::OnVolume => "does not exist on its volume".to_string(),
                Location::InCode => "is not in the job's uploaded code".to_string(),
                Location::InTemp => {
                    let why = "each job starts with its own empty /tmp, /var/tmp and /dev/shm";
                    return closed(format!("{shown} is not visible to the job: {why}"));
                }
            };
            let why = format!("{shown} {place}{}", plain(instead(path)));
            return Ok(Some(Lack { why, is_final: false }));
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            return closed(format!("{shown} is not accessible to the job's user"));
        }
        Err(error) => {
            return Err(io::Error::other(format!("cannot access {shown} on node {node}: {error}")));
        }
    };
    match access(path, wanted) {
        Ok(()) => Ok(None),
        Err(_) => closed(format!("{shown} is not readable by the job's user")),
    }
}

/// What is there in its place, as far as that may help.
fn instead(path: &Path) -> String {
    let mut missing = path;
    while let Some(above) = missing.parent() {
        if above.is_dir() {
            let name = missing.file_name().unwrap_or_default().to_string_lossy();
            return told(above, &name);
        }
        missing = above;
    }
    String::new()
}

fn told(above: &Path, name: &str) -> String {
    let entries = fs::read_dir(above).into_iter().flatten().flatten().take(NAMES_MAX);
    let mut names: Vec<String> =
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort_unstable();
    if let Some(near) = nearest(name, names.iter().map(String::as_str)) {
        return format!("; did you mean {}?", above.join(near).display());
    }
    let above = above.display();
    match names.as_slice() {
        [] => format!("; {above} is empty"),
        // Everybody knows what is there.
        _ if above.to_string() == "/" => String::new(),
        few if few.len() <= TOLD_MAX => format!("; {above} contains {}", few.join(", ")),
        many => {
            let more = many.len() - TOLD_MAX;
            format!("; {above} contains {} and {more} more", many[..TOLD_MAX].join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use yard_core::launch::InputSpec;

    fn input(path: &Path, lies: Location, optional: bool) -> Input {
        let path = path.display().to_string();
        let spec = InputSpec {
            id: "sets".into(),
            path: (&*path).into(),
            cached: false,
            optional,
            job: None,
        };
        Input { spec, path, lies, other: None, origin: String::new(), public: None }
    }

    fn found(inputs: Vec<Input>) -> (Vec<String>, Option<String>) {
        let mut answers = Vec::new();
        let (cache, bytes_max, copy_ms) = (String::new(), 0, None);
        let order = Order { node: "n1".into(), inputs, cache, bytes_max, copy_ms };
        let mut answer = |line: &str| {
            answers.push(line.to_string());
            Ok(())
        };
        let mistake = find(&order, &mut answer).unwrap();
        (answers, mistake)
    }

    #[test]
    fn what_is_missing_is_named_with_what_is_there() {
        let place = tempfile::tempdir().unwrap();
        let at = |name: &str| place.path().join(name);
        for name in ["imagenet", "mnist", "a", "b"] {
            fs::create_dir(at(name)).unwrap();
        }
        let here = place.path().display();
        for (path, why) in [
            (
                "imagnet",
                format!("{here}/imagnet does not exist on node n1; did you mean {here}/imagenet?"),
            ),
            (
                "x/y/z",
                format!(
                    "{here}/x/y/z does not exist on node n1; {here} contains a, b, imagenet and \
                     1 more"
                ),
            ),
            ("a/sets", format!("{here}/a/sets does not exist on node n1; {here}/a is empty")),
        ] {
            let (answers, mistake) = found(vec![
                input(&at("mnist"), Location::OnNode, false),
                input(&at(path), Location::OnNode, false),
            ]);
            assert_eq!(answers, ["-".to_string(), format!("lacks 1 inputs.sets: {why}")]);
            assert_eq!(mistake, None, "another node may have it");
        }
    }

    #[test]
    fn what_is_closed_to_the_job_is_a_mistake_also_if_it_could_do_without() {
        let own = input(Path::new("/tmp/no/such/sets"), Location::InTemp, true);
        assert!(
            found(vec![own]).1.unwrap().contains("/tmp/no/such/sets is not visible to the job: ")
        );
        // Root reads everything.
        let place = tempfile::tempdir().unwrap();
        let file = place.path().join("one");
        fs::write(&file, "").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o000)).unwrap();
        let (answers, mistake) = found(vec![input(&file, Location::OnNode, true)]);
        match nix::unistd::geteuid().is_root() {
            true => assert_eq!((answers, mistake), (vec![THERE.to_string()], None)),
            false => assert!(mistake.unwrap().contains("is not readable by the job's user")),
        }
    }

    #[test]
    fn what_is_the_same_on_all_nodes_is_a_mistake() {
        let place = tempfile::tempdir().unwrap();
        let gone = place.path().join("gone");
        for (lies, why) in [
            (Location::OnVolume, "does not exist on its volume"),
            (Location::InCode, "is not in the job's uploaded code"),
        ] {
            let (_, mistake) = found(vec![input(&gone, lies, false)]);
            assert!(mistake.unwrap().contains(why));
            assert_eq!(found(vec![input(&gone, lies, true)]), (vec!["!".into()], None));
        }
        let other = Some(place.path().display().to_string());
        let both = Input { other, ..input(place.path(), Location::OnVolume, false) };
        assert!(found(vec![both]).1.unwrap().contains("ambiguous path: both "));
    }
}
