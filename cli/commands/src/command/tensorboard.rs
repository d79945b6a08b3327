//! `yard tensorboard`: writes the metrics of jobs to event files, and runs TensorBoard on them.

use super::experiments::list_experiment_jobs;
use crate::args::TensorboardArgs;
use crate::failure::{Failure, exit};
use crate::output::{print_message, print_warnings};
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

/// The time between two exports of new points while TensorBoard runs.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
const EVENT_FILE_NAME: &str = "events.out.tfevents.0.yard";
/// The workspace filter that matches every workspace.
const ALL_WORKSPACES: &str = "";

/// Writes the metrics of the selected jobs to TensorBoard event files.
struct MetricsExporter<'a> {
    session: &'a Session,
    directory: &'a Path,
    /// The selected experiments. Jobs that are added to them later are exported too.
    experiments: Vec<&'a str>,
    /// The exported jobs with their readers, by job selector.
    jobs: BTreeMap<String, (v1::Job, MetricReader)>,
    /// The number of metric points written so far.
    point_count: u64,
}

/// Runs `yard tensorboard`. With `--export`, only writes the event files.
pub(crate) async fn tensorboard(session: &Session, args: &TensorboardArgs) -> Result<u8, Failure> {
    let to_failure = |error: io::Error| Failure::local(&error, /* fix */ "");
    let owner_only = fs::Permissions::from_mode(0o700);
    let temp_dir =
        tempfile::Builder::new().permissions(owner_only).tempdir().map_err(to_failure)?;
    let directory = args.export.as_deref().unwrap_or(temp_dir.path());
    if fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failure::usage(
            format!("{} is not empty", directory.display()),
            "name a new directory",
        ));
    }
    let mut exporter = MetricsExporter {
        session,
        directory,
        experiments: Vec::new(),
        jobs: BTreeMap::new(),
        point_count: 0,
    };
    let selectors = &args.runs;
    for selector in selectors {
        exporter.add_selection(selector).await?;
    }
    exporter.export_new_points().await?;
    exporter.jobs.values().for_each(|(_, reader)| print_warnings(&reader.warnings));
    print_message(&format!(
        "exported {} of {}",
        count(exporter.point_count, "value"),
        count(exporter.jobs.len() as u64, "job")
    ));
    if args.export.is_some() {
        return Ok(0);
    }
    let mut interrupts = super::run::listen_for_interrupts()?;
    let mut terminations = signal(SignalKind::terminate()).map_err(to_failure)?;
    let spawn_result = Command::new("tensorboard")
        .arg("--logdir")
        .arg(directory)
        .args(&args.arguments)
        .kill_on_drop(true)
        .spawn();
    let hint = "install it on this machine: pip install tensorboard";
    let mut child = spawn_result.map_err(|error| {
        Failure::new(exit::FAILED, format!("cannot run tensorboard: {error}"), hint)
    })?;
    tokio::select! {
        status = child.wait() => {
            let exit_code = status.map_err(to_failure)?.code();
            Ok(exit_code.map_or(exit::FAILED, |code| code as u8))
        }
        _ = interrupts.recv() => Ok(0),
        _ = terminations.recv() => Ok(0),
        never = exporter.export_forever() => match never {},
    }
}

impl<'a> MetricsExporter<'a> {
    /// Adds the experiment named `selector`. If there is no such experiment, adds the job that
    /// `selector` selects.
    async fn add_selection(&mut self, selector: &'a str) -> Result<(), Failure> {
        let Selector { job, tasks, is_best } = select::parse(selector)?;
        let is_plain_name = matches!(job, JobRef::Name(_)) && tasks.is_empty() && !is_best;
        if is_plain_name
            && !list_experiment_jobs(self.session, selector, ALL_WORKSPACES).await?.is_empty()
        {
            self.experiments.push(selector);
            return Ok(());
        }
        let selected = select::resolve_one(self.session, selector).await?;
        let request = v1::GetJobRequest { job_id: selected.job };
        let response = self.session.client.job(request).await?;
        self.add_job(selected, response.job.unwrap_or_default());
        Ok(())
    }

    fn add_job(&mut self, selected: SelectedJob, job: v1::Job) {
        let entry = self.jobs.entry(selected.to_string());
        entry.or_insert_with(|| {
            (job, MetricReader::new(self.session, selected, Default::default()))
        });
    }

    /// Exports new points periodically. An error is printed only if the previous export did not
    /// fail with the same error.
    async fn export_forever(&mut self) -> Infallible {
        let mut last_problem = None;
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            let problem = self
                .export_new_points()
                .await
                .err()
                .map(|failure| format!("cannot update the metrics: {}", failure.message));
            print_warnings(problem.iter().filter(|_| problem != last_problem));
            last_problem = problem;
        }
    }

    /// Adds the new jobs of the experiments, and appends all new points to the event files.
    async fn export_new_points(&mut self) -> Result<(), Failure> {
        for name in self.experiments.clone() {
            for job in list_experiment_jobs(self.session, name, ALL_WORKSPACES).await? {
                self.add_job(SelectedJob { job: job.id, tasks: Vec::new() }, job);
            }
        }
        for (job, reader) in self.jobs.values_mut().filter(|(_, reader)| !reader.is_job_finished())
        {
            while let Some(page) = reader.next_page().await? {
                for series in &page {
                    let hint = || format!("check that {} is writable", self.directory.display());
                    append_series(self.directory, job, series)
                        .map_err(|error| Failure::local(&error, hint()))?;
                    self.point_count += series.points.len() as u64;
                }
            }
        }
        Ok(())
    }
}

/// Appends a series to the event file of its job, or of its task in an array.
fn append_series(root: &Path, job: &v1::Job, series: &v1::MetricSeries) -> io::Result<()> {
    let mut run_directory = root.join(format!("{}-{}", job.id, job.name.replace('/', "_")));
    run_directory.extend(job.is_array.then(|| format!("task-{}", series.task)));
    fs::create_dir_all(&run_directory)?;
    let mut file =
        File::options().append(true).create(true).open(run_directory.join(EVENT_FILE_NAME))?;
    let mut bytes = if file.metadata()?.len() == 0 { tfevents::file_header() } else { Vec::new() };
    for point in &series.points {
        bytes.extend(tfevents::scalar_record(&series.name, point.step, point.wall_ms, point.value));
    }
    file.write_all(&bytes)
}
