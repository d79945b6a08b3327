//! `tensorboard`: writes the metrics of jobs to event files, and runs TensorBoard on them.

use super::experiments::jobs_named;
use crate::args::TensorboardArgs;
use crate::failure::{Failure, exit};
use crate::output::{say, warn};
use crate::session::Session;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use yard_metrics::tfevents;
use yard_present::text::count;
use yard_proto::v1;
use yard_sdk::metrics::MetricReader;
use yard_sdk::select::{self, JobRef, SelectedJob, Selector};

const REFRESH: Duration = Duration::from_secs(5);
const FILE: &str = "events.out.tfevents.0.yard";

/// The event files of some jobs.
struct Export<'a> {
    session: &'a Session,
    directory: &'a Path,
    /// Their later jobs are added too.
    experiments: Vec<&'a str>,
    jobs: BTreeMap<String, (v1::Job, MetricReader)>,
    points: u64,
}

pub(crate) async fn tensorboard(session: &Session, args: &TensorboardArgs) -> Result<u8, Failure> {
    let failed = |error: io::Error| Failure::local(&error, "");
    let private = fs::Permissions::from_mode(0o700);
    let temporary = tempfile::Builder::new().permissions(private).tempdir().map_err(failed)?;
    let directory = args.export.as_deref().unwrap_or(temporary.path());
    if fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failure::usage(
            format!("{} is not empty", directory.display()),
            "name a new directory",
        ));
    }
    let mut export =
        Export { session, directory, experiments: Vec::new(), jobs: BTreeMap::new(), points: 0 };
    for name in &args.runs {
        export.select(name).await?;
    }
    export.update().await?;
    export.jobs.values().for_each(|(_, reader)| warn(&reader.warnings));
    say(&format!(
        "exported {} of {}",
        count(export.points, "value"),
        count(export.jobs.len() as u64, "job")
    ));
    if args.export.is_some() {
        return Ok(0);
    }
    let mut interrupt = super::run::interrupts()?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let started = Command::new("tensorboard")
        .arg("--logdir")
        .arg(directory)
        .args(&args.arguments)
        .kill_on_drop(true)
        .spawn();
    let hint = "install it on this machine: pip install tensorboard";
    let mut program = started.map_err(|error| {
        Failure::new(exit::REFUSED, format!("cannot run tensorboard: {error}"), hint)
    })?;
    tokio::select! {
        status = program.wait() => Ok(status.map_err(failed)?.code().map_or(1, |code| code as u8)),
        _ = interrupt.recv() => Ok(0),
        _ = terminate.recv() => Ok(0),
        never = export.follow() => match never {},
    }
}

impl<'a> Export<'a> {
    /// A name is that of an experiment if there is one, and otherwise that of a job.
    async fn select(&mut self, text: &'a str) -> Result<(), Failure> {
        let Selector { job, tasks, is_best } = select::parse(text)?;
        let is_name = matches!(job, JobRef::Name(_)) && tasks.is_empty() && !is_best;
        if is_name && !jobs_named(self.session, text, "").await?.is_empty() {
            self.experiments.push(text);
            return Ok(());
        }
        let chosen = select::resolve_one(self.session, text).await?;
        let job = self.session.client.job(v1::GetJobRequest { job_id: chosen.job }).await?.job;
        self.add(chosen, job.unwrap_or_default());
        Ok(())
    }

    fn add(&mut self, chosen: SelectedJob, job: v1::Job) {
        let entry = self.jobs.entry(chosen.to_string());
        entry.or_insert_with(|| (job, MetricReader::new(self.session, chosen, Default::default())));
    }

    async fn follow(&mut self) -> Infallible {
        let mut problem = None;
        loop {
            tokio::time::sleep(REFRESH).await;
            let new = self
                .update()
                .await
                .err()
                .map(|it| format!("cannot update the metrics: {}", it.message));
            warn(new.iter().filter(|_| new != problem));
            problem = new;
        }
    }

    async fn update(&mut self) -> Result<(), Failure> {
        for name in self.experiments.clone() {
            for job in jobs_named(self.session, name, "").await? {
                self.add(SelectedJob { job: job.id, tasks: Vec::new() }, job);
            }
        }
        for (job, reader) in self.jobs.values_mut().filter(|(_, reader)| !reader.is_finished()) {
            while let Some(page) = reader.next_page().await? {
                for series in &page {
                    let hint = || format!("check that {} is writable", self.directory.display());
                    append(self.directory, job, series)
                        .map_err(|error| Failure::local(&error, hint()))?;
                    self.points += series.points.len() as u64;
                }
            }
        }
        Ok(())
    }
}

fn append(root: &Path, job: &v1::Job, series: &v1::MetricSeries) -> io::Result<()> {
    let mut run = root.join(format!("{}-{}", job.id, job.name.replace('/', "_")));
    run.extend(job.is_array.then(|| format!("task-{}", series.task)));
    fs::create_dir_all(&run)?;
    let mut file = File::options().append(true).create(true).open(run.join(FILE))?;
    let mut bytes = if file.metadata()?.len() == 0 { tfevents::file_header() } else { Vec::new() };
    for point in &series.points {
        bytes.extend(tfevents::scalar_record(&series.name, point.step, point.wall_ms, point.value));
    }
    file.write_all(&bytes)
}
