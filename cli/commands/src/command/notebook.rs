//! `notebook`: JupyterLab as a job, on a local port.
//!
//! **Invariant:** the token is created on the node, and is in no job spec, log or argument list.

use super::exec::{listen, place, until_it_runs, wait_for_port};
use super::notebook_idle::{self, IdlePolicy};
use super::{pools, run, submit};
use crate::args::{Global, NotebookArgs, SubmissionArgs};
use crate::failure::{Failure, exit};
use crate::output::{put, say};
use crate::session::Session;
use serde_json::Value;
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use yard_proto::v1::{self, exec_output};

const LABEL: &str = "yard-notebook";
const PORT_TIMEOUT: Duration = Duration::from_secs(60);
const INFO_BYTES_MAX: usize = 64 * 1024;

/// Jupyter logs only a token that it has generated itself. It finds a free port.
const SERVE: &str = r#"command -v jupyter-lab >/dev/null || {
  echo "jupyter-lab is not installed: list jupyterlab in the file of --python, or use --image" >&2
  exit 127
}
JUPYTER_TOKEN=$(od -An -N24 -tx1 /dev/urandom | tr -d ' \n')
export JUPYTER_TOKEN JUPYTER_RUNTIME_DIR="$YARD_JOB_TEMP/jupyter"
[ ${#JUPYTER_TOKEN} = 48 ] && exec jupyter-lab --no-browser --ip=127.0.0.1 --allow-root"#;

/// Prints the port and the token once the server has written them.
const READ_INFO: &str = r#"until grep -qs '}' "$YARD_JOB_TEMP"/jupyter/jpserver-*.json
do sleep 1; done
set -- "$YARD_JOB_TEMP"/jupyter/jpserver-*.json; cat "$1""#;

pub(super) async fn notebook(
    session: &Session,
    global: &Global,
    args: &NotebookArgs,
) -> Result<u8, Failure> {
    let listener = TcpListener::bind(("127.0.0.1", args.port.unwrap_or(0))).await;
    let listener = listener.map_err(|error| Failure::local(&error, "choose another --port"))?;
    let job = match &args.job {
        Some(job) => job.clone(),
        None => start(session, global, args).await?.to_string(),
    };
    let place = place(session, &job, 0, None).await?;
    let mut interrupts = run::interrupts()?;
    let (job_id, request) = (place.job_id, v1::GetJobRequest { job_id: place.job_id });
    let spec: Value = session.client.job(request).await?.spec.parse().unwrap_or_default();
    if spec["labels"][LABEL].is_null() {
        let message = format!("job {job_id} was not started by yard notebook");
        return Err(Failure::usage(message, format!("yard forward {job_id} PORT")));
    }
    let handle = session.job(&job_id.to_string()).await?;
    let serve = async {
        let outcome = connect(session, place, listener, !args.no_browser).await;
        // Usually the job is ending, which explains more.
        tokio::time::sleep(Duration::from_secs(3)).await;
        outcome
    };
    let outcome = tokio::select! {
        outcome = serve => outcome,
        _ = interrupts.recv() => Ok(0),
        Ok(ended) = handle.wait() => {
            say(handle.why().await?.trim_end());
            if ended.state() == v1::JobState::Succeeded {
                say(&format!(
                    "JupyterLab was shut down or reached its idle limit; see yard logs {job_id}"
                ));
            }
            super::output_report::warn(session, job_id).await?;
            return Ok(crate::outcome::exit_code(&ended));
        }
    };
    say(&format!(
        "job {job_id} continues; reconnect: yard notebook {job_id}; stop it: yard cancel {job_id}"
    ));
    outcome
}

async fn start(session: &Session, global: &Global, args: &NotebookArgs) -> Result<u64, Failure> {
    let mut fields = args.fields.clone();
    fields.name.get_or_insert_with(|| "notebook".into());
    fields.launch.get_or_insert_with(|| "custom".into());
    let set = [&args.set[..], &[format!("labels.{LABEL}=jupyterlab")]].concat();
    let idle = IdlePolicy::choose(args.idle_limit, &possible_pools(session, args).await?);
    let mut words = vec!["/bin/sh".to_string(), "-c".to_string()];
    match &idle {
        Some(idle) => {
            words.push(format!("{}{SERVE}", notebook_idle::INSTALL));
            words.extend(idle.arguments());
        }
        None => words.push(SERVE.into()),
    }
    let prepared =
        submit::prepare(global, &SubmissionArgs { words, set, fields, ..Default::default() })
            .await?;
    let job = yard_sdk::submit::send(session, &prepared, false).await?.job_id;
    say(&format!("job {job} ({}) is submitted", prepared.spec.name()));
    if let Some(idle) = idle {
        say(&idle.describe());
    }
    if prepared.spec.code.is_some() || prepared.spec.container().is_some() {
        say(&format!(
            "note: notebooks are saved on the node; save them on a volume, or download them after \
             the job has finished: yard files get {job}:workdir"
        ));
    }
    Ok(job)
}

/// The pool of `--pool`, or else all pools.
async fn possible_pools(session: &Session, args: &NotebookArgs) -> Result<Vec<v1::Pool>, Failure> {
    let mut pools = pools::all(&session.client).await?;
    pools.retain(|pool| args.fields.pool.as_ref().is_none_or(|name| *name == pool.name));
    Ok(pools)
}

async fn connect(
    session: &Session,
    place: v1::RankPlace,
    listener: TcpListener,
    opens_browser: bool,
) -> Result<u8, Failure> {
    until_it_runs(session, place.job_id).await?;
    let info = read_info(session, place).await?;
    let token =
        info["token"].as_str().filter(|it| it.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    let port = info["port"].as_u64().and_then(|port| u32::try_from(port).ok());
    let Some((port, token)) = port.zip(token) else {
        let hint = format!("yard logs {}", place.job_id);
        return Err(Failure::new(exit::REFUSED, "cannot read Jupyter's port and token", hint));
    };
    let start = v1::ForwardStart { place: Some(place), port, ..Default::default() };
    let node = wait_for_port(&session.client, start, PORT_TIMEOUT).await?;
    let address = listener.local_addr().map_err(|error| Failure::local(&error, ""))?;
    let url = format!("http://{address}/lab?token={token}");
    say(&format!("JupyterLab runs on {node}; Ctrl-C disconnects"));
    put(&format!("{url}\n"))?;
    // Without a browser, the user has the printed URL.
    let _page = opens_browser.then(|| open(&url));
    Err(listen(session.client.clone(), start, listener).await)
}

async fn read_info(session: &Session, place: v1::RankPlace) -> Result<Value, Failure> {
    let words = ["/bin/sh", "-c", READ_INFO].map(String::from).into();
    let mut exec = session
        .client
        .exec(v1::ExecStart { place: Some(place), words, ..Default::default() })
        .await?;
    let mut info = Vec::new();
    while let Some(what) = exec.next().await?.filter(|_| info.len() < INFO_BYTES_MAX) {
        if let exec_output::What::Stdout(bytes) = what {
            info.extend(bytes);
        }
    }
    Ok(serde_json::from_slice(&info).unwrap_or_default())
}

/// Opens a private page that redirects to the URL.
pub(super) fn open(url: &str) -> io::Result<NamedTempFile> {
    let mut page = NamedTempFile::with_suffix(".html")?;
    write!(page, "<meta http-equiv=\"refresh\" content=\"0;url={url}\">")?;
    let mut opener = Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" });
    opener.arg(page.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    std::thread::spawn(move || opener.status());
    Ok(page)
}
