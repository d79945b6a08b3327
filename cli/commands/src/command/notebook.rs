//! `yard notebook`: runs JupyterLab as a job, and forwards a local port to it.
//!
//! **Invariant:** Jupyter's access token is created on the node, and appears in no job spec, log or
//! argument list.

use super::exec::{resolve_rank, serve_connections, wait_for_port, wait_until_running_or_finished};
use super::notebook_idle::{self, IdlePolicy};
use super::{pools, run, submit};
use crate::args::{GlobalArgs, JobSourceArgs, NotebookArgs};
use crate::failure::{Failure, exit};
use crate::output::{print_message, print_to_stdout};
use crate::session::Session;
use serde_json::Value;
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use yard_present::text::shell_quote;
use yard_proto::v1::{self, exec_output};
use yard_sdk::NOTEBOOK_LABEL;

/// How long to wait for JupyterLab to listen on its port.
const PORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The size at which reading Jupyter's server info file stops.
const SERVER_INFO_BYTES_MAX: usize = 64 * 1024;
/// How long to wait for the job to finish after the connection has failed.
const JOB_END_GRACE: Duration = Duration::from_secs(3);

/// The job's command, which starts JupyterLab on a free port. The script generates the token,
/// because Jupyter would log a token that it generated itself.
const START_JUPYTER_SCRIPT: &str = r#"command -v jupyter-lab >/dev/null || {
  echo "jupyter-lab is not installed in the job's Python environment on this node:" \
    "list jupyterlab in the file of --python, or use --image" >&2
  exit 127
}
JUPYTER_TOKEN=$(od -An -N24 -tx1 /dev/urandom | tr -d ' \n')
export JUPYTER_TOKEN JUPYTER_RUNTIME_DIR="$YARD_JOB_TEMP/jupyter"
[ ${#JUPYTER_TOKEN} = 48 ] && exec jupyter-lab --no-browser --ip=127.0.0.1 --allow-root"#;

/// Waits for Jupyter's server info file, which has the port and the token, and prints it.
const READ_SERVER_INFO_SCRIPT: &str = r#"until grep -qs '}' "$YARD_JOB_TEMP"/jupyter/jpserver-*.json
do sleep 1; done
set -- "$YARD_JOB_TEMP"/jupyter/jpserver-*.json; cat "$1""#;

/// Runs `yard notebook`: submits a notebook job unless one is named, and forwards a local port to
/// it.
pub(super) async fn notebook(
    session: &Session,
    global: &GlobalArgs,
    args: &NotebookArgs,
) -> Result<u8, Failure> {
    let listener = TcpListener::bind(("127.0.0.1", args.port.unwrap_or(0))).await;
    let listener = listener.map_err(|error| Failure::local(&error, "choose another --port"))?;
    let job = match &args.job {
        Some(job) => job.clone(),
        None => submit_notebook_job(session, global, args).await?.to_string(),
    };
    let first_rank = 0;
    let jupyter_rank = resolve_rank(session, &job, first_rank, /* attempt */ None).await?;
    let mut interrupts = run::listen_for_interrupts()?;
    let job_id = jupyter_rank.job_id;
    let request = v1::GetJobRequest { job_id };
    let spec: Value = session.client.job(request).await?.spec.parse().unwrap_or_default();
    if spec["labels"][NOTEBOOK_LABEL].is_null() {
        let message = format!("job {job_id} was not started by yard notebook");
        return Err(Failure::usage(message, format!("yard forward {job_id} PORT")));
    }
    let job_handle = session.job(&job_id.to_string()).await?;
    let serve = async {
        let outcome = forward_to_jupyter(session, jupyter_rank, listener, !args.no_browser).await;
        // A failed connection usually means that the job is finishing. Wait, so that the `select!`
        // below reports the end of the job instead, which is more informative.
        tokio::time::sleep(JOB_END_GRACE).await;
        outcome
    };
    let outcome = tokio::select! {
        outcome = serve => outcome,
        _ = interrupts.recv() => Ok(0),
        Ok(finished_job) = job_handle.wait() => {
            print_message(job_handle.why().await?.trim_end());
            if finished_job.state() == v1::JobState::Succeeded {
                print_message(&format!(
                    "JupyterLab was shut down or reached its idle limit; see yard logs {job_id}"
                ));
            }
            super::output_warnings::print_warnings(session, job_id).await?;
            return Ok(crate::outcome::exit_code(&finished_job));
        }
    };
    print_message(&format!(
        "job {job_id} continues; reconnect: yard notebook {job_id}; stop it: yard cancel {job_id}"
    ));
    outcome
}

/// Submits the notebook job, and returns its id.
async fn submit_notebook_job(
    session: &Session,
    global: &GlobalArgs,
    args: &NotebookArgs,
) -> Result<u64, Failure> {
    let mut fields = args.fields.clone();
    fields.name.get_or_insert_with(|| "notebook".into());
    // The `custom` launcher runs the command only once, on the first node.
    fields.launch.get_or_insert_with(|| "custom".into());
    // Disable stall detection. An idle notebook would count as stalled, and a queue's `auto_resume`
    // must not restart it for that.
    let default_overrides = ["stall.warn=none".to_string()];
    let label = [format!("labels.{NOTEBOOK_LABEL}=jupyterlab")];
    let field_overrides = [&default_overrides[..], &args.set, &label].concat();
    let idle_policy = IdlePolicy::choose(args.idle_limit, &possible_pools(session, args).await?);
    let job_source = |preamble: &str| {
        let idle_limit_script = idle_policy.as_ref().map_or("", |_| notebook_idle::INSTALL_SCRIPT);
        let script = format!("{preamble}{idle_limit_script}{START_JUPYTER_SCRIPT}");
        let mut command = vec!["/bin/sh".to_string(), "-c".to_string(), script];
        command.extend(idle_policy.iter().flat_map(IdlePolicy::script_arguments));
        let set = field_overrides.clone();
        JobSourceArgs { command, set, fields: fields.clone(), ..Default::default() }
    };
    // The preamble depends on the job's other fields, so first build the job without one.
    let no_preamble = "";
    let preamble = jupyter_fallback_script(&job_source(no_preamble)).unwrap_or_default();
    let prepared = submit::prepare(global, &job_source(&preamble)).await?;
    let fails_on_warnings = false;
    let job_id = yard_sdk::submit::send(session, &prepared, fails_on_warnings).await?.job_id;
    print_message(&format!("job {job_id} ({}) is submitted", prepared.spec.name()));
    if let Some(idle_policy) = idle_policy {
        print_message(&idle_policy.describe());
    }
    if prepared.spec.code.is_some() || prepared.spec.container_image().is_some() {
        print_message(&format!(
            "note: notebooks are saved on the node; save them on a volume, or download them after \
             the job has finished: yard files get {job_id}:workdir"
        ));
    }
    Ok(job_id)
}

/// Returns a shell line that makes the job fall back to the `jupyter-lab` on the user's own `PATH`.
/// pipx and `pip install --user` install that program outside any Python environment. Returns
/// `None` if the user has no `jupyter-lab`, or if the job sets `PATH`, `python` or an image.
fn jupyter_fallback_script(source: &JobSourceArgs) -> Option<String> {
    let spec = submit::read_job(source).ok()?.check().ok()?.spec;
    let sets_path = spec.env.keys().any(|name| name.as_str() == "PATH");
    if sets_path || spec.python.is_some() || spec.container_image().is_some() {
        return None;
    }
    let search_path = std::env::var_os("PATH")?;
    let directory = std::env::split_paths(&search_path)
        .find(|directory| directory.is_absolute() && directory.join("jupyter-lab").is_file())?;
    let directory = shell_quote(directory.to_str()?);
    Some(format!("command -v jupyter-lab >/dev/null || PATH=\"$PATH\":{directory}\n"))
}

/// Returns the pools in which the job may run: the pool of `--pool`, or else all pools.
async fn possible_pools(session: &Session, args: &NotebookArgs) -> Result<Vec<v1::Pool>, Failure> {
    let mut pools = pools::list_pools(&session.client).await?;
    pools.retain(|pool| args.fields.pool.as_ref().is_none_or(|name| *name == pool.name));
    Ok(pools)
}

/// Waits for JupyterLab, prints its local URL, and forwards connections until forwarding fails.
async fn forward_to_jupyter(
    session: &Session,
    jupyter_rank: v1::RankPlace,
    listener: TcpListener,
    should_open_browser: bool,
) -> Result<u8, Failure> {
    wait_until_running_or_finished(session, jupyter_rank.job_id).await?;
    let server_info = read_server_info(session, jupyter_rank).await?;
    let token = server_info["token"]
        .as_str()
        .filter(|token| token.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    let port = server_info["port"].as_u64().and_then(|port| u32::try_from(port).ok());
    let Some((port, token)) = port.zip(token) else {
        let hint = format!("yard logs {}", jupyter_rank.job_id);
        return Err(Failure::new(exit::FAILED, "cannot read Jupyter's port and token", hint));
    };
    let forward_request =
        v1::ForwardStart { place: Some(jupyter_rank), port, ..Default::default() };
    let node = wait_for_port(&session.client, forward_request, PORT_TIMEOUT).await?;
    let address = listener.local_addr().map_err(|error| Failure::local(&error, ""))?;
    let url = format!("http://{address}/lab?token={token}");
    print_message(&format!("JupyterLab runs on {node}; Ctrl-C disconnects"));
    print_to_stdout(&format!("{url}\n"))?;
    // If no browser opens, the user can still use the printed URL.
    let _redirect_page = should_open_browser.then(|| open_in_browser(&url));
    Err(serve_connections(session.client.clone(), forward_request, listener).await)
}

/// Reads Jupyter's server info file through an exec session. Returns JSON `null` if it is invalid.
async fn read_server_info(
    session: &Session,
    jupyter_rank: v1::RankPlace,
) -> Result<Value, Failure> {
    let command = ["/bin/sh", "-c", READ_SERVER_INFO_SCRIPT].map(String::from).into();
    let mut exec = session
        .client
        .exec(v1::ExecStart { place: Some(jupyter_rank), words: command, ..Default::default() })
        .await?;
    let mut stdout = Vec::new();
    while let Some(output) = exec.next().await?.filter(|_| stdout.len() < SERVER_INFO_BYTES_MAX) {
        if let exec_output::What::Stdout(bytes) = output {
            stdout.extend(bytes);
        }
    }
    Ok(serde_json::from_slice(&stdout).unwrap_or_default())
}

/// Opens the URL in a browser, through a private temporary page that redirects to it. This keeps
/// the URL's token out of the argument list. Dropping the result deletes the page.
pub(super) fn open_in_browser(url: &str) -> io::Result<NamedTempFile> {
    let mut page = NamedTempFile::with_suffix(".html")?;
    write!(page, "<meta http-equiv=\"refresh\" content=\"0;url={url}\">")?;
    let mut opener = Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" });
    opener.arg(page.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    std::thread::spawn(move || opener.status());
    Ok(page)
}
