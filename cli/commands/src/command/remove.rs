//! `rm`: jobs that have ended go, with all that the cluster keeps of them.

use crate::args::JobsArgs;
use crate::failure::{Failure, exit};
use crate::input::{ASK_ABOVE, confirm};
use crate::output::say;
use crate::session::Session;
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_present::text;
use yard_present::view::state::has_ended;
use yard_proto::v1;
use yard_sdk::select::{SelectedJob, resolve};

/// A job that is to go.
#[derive(Debug, Default)]
struct Candidate {
    id: u64,
    name: String,
    /// Outputs that the cluster keeps.
    kept: Vec<String>,
    /// Where it wrote what is its user's.
    elsewhere: Vec<String>,
}

impl Candidate {
    fn new(job: &v1::Job, spec: &str) -> Candidate {
        // What cannot be read is of a later version, and goes all the same.
        let Ok(spec) = JobSpec::from_json(spec) else {
            return Candidate { id: job.id, name: job.name.clone(), ..Candidate::default() };
        };
        let mut kept = Vec::new();
        let mut elsewhere = Vec::new();
        for (name, output) in &spec.outputs.0 {
            match output {
                Output::Default | Output::Workdir(_) => kept.push(name.to_string()),
                Output::Under { under, .. } => elsewhere.push(under.to_string()),
                Output::Path(path) => elsewhere.push(path.to_string()),
            }
        }
        elsewhere.extend(spec.logs.dir.as_ref().map(|dir| dir.to_string()));
        elsewhere.extend(spec.batch.as_ref().map(|batch| batch.output.to_string()));
        let volumes = spec.mounts.iter().filter(|mount| !mount.read_only);
        elsewhere.extend(volumes.map(|mount| mount.path.to_string()));
        elsewhere.sort();
        elsewhere.dedup();
        Candidate { id: job.id, name: job.name.clone(), kept, elsewhere }
    }
}

/// What is asked before they go; none: nothing of value is among them.
fn question(jobs: &[Candidate]) -> Option<String> {
    let with_outputs: Vec<&Candidate> = jobs.iter().filter(|job| !job.kept.is_empty()).collect();
    match (jobs, with_outputs.as_slice()) {
        (_, []) if jobs.len() <= ASK_ABOVE => None,
        (_, []) => Some(format!("remove {} jobs with their logs?", jobs.len())),
        ([one], _) => {
            let Candidate { id, name, kept, .. } = one;
            Some(format!("remove job {id} ({name}) and its outputs: {}?", kept.join(", ")))
        }
        (_, [one]) => {
            let count = jobs.len();
            let id = one.id;
            let kept = one.kept.join(", ");
            Some(format!("remove {count} jobs, including job {id} and its outputs: {kept}?"))
        }
        (_, some) => {
            let count = jobs.len();
            let some = some.len();
            Some(format!("remove {count} jobs, including the outputs of {some} of them?"))
        }
    }
}

/// Removes jobs. What goes wrong with one that was named alone is the failure of the command.
pub(crate) async fn rm(session: &Session, args: &JobsArgs) -> Result<u8, Failure> {
    let chosen = resolve(session, &args.jobs).await?;
    let is_many = chosen.len() > 1;
    let mut jobs = Vec::new();
    let mut code = 0;
    let mut report_failure = |failure: Failure, id: &dyn std::fmt::Display| {
        // Nobody would answer for the rest either.
        if !is_many || failure.exit == exit::UNREACHABLE {
            return Err(failure);
        }
        let hint = if failure.hint.is_empty() { "" } else { "; " };
        say(&format!("{id}: {}{hint}{}", failure.message, failure.hint));
        code = failure.exit;
        Ok(())
    };
    for one in &chosen {
        match candidate(session, one).await {
            Ok(job) => jobs.push(job),
            Err(failure) => report_failure(failure, one)?,
        }
    }
    if let Some(question) = question(&jobs) {
        confirm(&question, args.yes)?;
    }
    for job in &jobs {
        let request = v1::RemoveJobRequest { job_id: job.id, ..v1::RemoveJobRequest::default() };
        match session.client.remove_job(request).await {
            Ok(answer) => report_removal(job, &answer),
            Err(error) => report_failure(error.into(), &job.id)?,
        }
    }
    Ok(code)
}

async fn candidate(session: &Session, one: &SelectedJob) -> Result<Candidate, Failure> {
    let job_id = one.whole("rm")?;
    let answer = session.client.job(v1::GetJobRequest { job_id }).await?;
    let job = answer.job.unwrap_or_default();
    if !has_ended(&job) {
        let message = format!("job {job_id} is {}", text::job_state(job.state));
        return Err(Failure::new(
            exit::REFUSED,
            message,
            format!("cancel it first: yard cancel {job_id}"),
        ));
    }
    if answer.search.is_some_and(|search| search.has_best) {
        say(&format!(
            "note: a search that extends job {job_id} also loses the files of its trials"
        ));
    }
    Ok(Candidate::new(&job, &answer.spec))
}

fn report_removal(job: &Candidate, answer: &v1::RemoveJobResponse) {
    say(&format!("{}: removed", job.id));
    if !answer.missing_nodes.is_empty() {
        let nodes = answer.missing_nodes.join(", ");
        say(&format!(
            "{}: its logs remain on {nodes} until they expire (logs.keep): {}",
            job.id, answer.problem
        ));
    } else if !answer.problem.is_empty() {
        say(&format!("{}: {}", job.id, answer.problem));
    }
    if !job.elsewhere.is_empty() {
        let places = job.elsewhere.join(", ");
        say(&format!("{}: the files that it wrote to {places} are not deleted", job.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: u64, yaml: &str) -> Candidate {
        let job = v1::Job { id, name: "a".into(), ..v1::Job::default() };
        Candidate::new(&job, &JobSpec::from_yaml(yaml).unwrap().to_json())
    }

    #[test]
    fn what_is_of_value_is_asked_for() {
        let plain = |id| job(id, "command: x");
        let left = |id| job(id, "command: x\noutputs: [log, model]");
        let asked = |jobs: &[Candidate]| question(jobs).unwrap_or_default();
        assert_eq!(asked(&[plain(1), plain(2)]), "");
        assert_eq!(asked(&[left(1)]), "remove job 1 (a) and its outputs: log, model?");
        assert_eq!(
            asked(&[plain(1), left(2)]),
            "remove 2 jobs, including job 2 and its outputs: log, model?"
        );
        assert!(
            asked(&[left(1), left(2)]).starts_with("remove 2 jobs, including the outputs of 2")
        );
        let many: Vec<Candidate> = (0..=ASK_ABOVE as u64).map(plain).collect();
        assert_eq!(asked(&many), "remove 11 jobs with their logs?");
    }

    #[test]
    fn what_lies_where_the_user_wanted_it_is_named() {
        let yaml = "command: x\noutputs: {a: {under: /runs}, b: {path: /data/b}, c: }\n\
                    mounts: [{name: sets, path: /sets, read_only: true}, {name: w, path: /w}]\n\
                    logs: {dir: /runs}";
        let job = job(1, yaml);
        assert_eq!(job.elsewhere, ["/data/b", "/runs", "/w"]);
        assert_eq!(job.kept, ["c"]);
    }
}
