//! Real TensorBoard writers and readers, the Hugging Face Trainer, MLflow, and the wandb client.

use super::{json_items, run_script_job};
use crate::world::{Cluster, Port, await_true, installed_path};
use serde_json::{Value, json};
use std::fs;
use std::net::TcpStream;

/// Prints all scalars below a directory, as TensorBoard reads them.
const READ_EVENTS_SCRIPT: &str = "import json, math, sys
from tensorboard.backend.event_processing.plugin_event_multiplexer import EventMultiplexer
from tensorboard.util.tensor_util import make_ndarray
events = EventMultiplexer(tensor_size_guidance={'scalars': 0}).AddRunsFromDirectory(sys.argv[1])
events.Reload()
def text(value): return json.dumps(value) if not math.isfinite(value) else value
print(json.dumps(sorted(
    [f'{run}/{tag}'.removeprefix('./'), e.step, text(make_ndarray(e.tensor_proto).item())]
    for run, tags in events.PluginRunToTagToContent('scalars').items()
    for tag in tags for e in events.Tensors(run, tag))))";

const PYTORCH_WRITER_SCRIPT: &str = "import torch
from torch.utils.tensorboard import SummaryWriter
with SummaryWriter('runs') as w:
    for step in range(50):
        w.add_scalar('train/loss', float('nan') if step == 7 else step / 3, step)
        w.add_scalar('new', step / 7, step, new_style=True)
        w.add_scalar('double', step / 9, step, new_style=True, double_precision=True)
        w.add_scalars('pair', {'a': step, 'b': -step}, step)
    w.add_histogram('weights', torch.arange(9.0), 1)
    w.add_text('note', 'text', 1)";

const TENSORFLOW_WRITER_SCRIPT: &str = "import tensorflow as tf
for name in ('train', 'validation'):
    with tf.summary.create_file_writer(f'runs/{name}').as_default():
        for step in range(125):
            tf.summary.scalar('loss', float('inf') if step == 7 else len(name) * step / 3, step)
        tf.summary.histogram('weights', tf.range(9.0), 1)
        tf.summary.image('picture', tf.ones((1, 4, 4, 1)), 1)";

const HUGGING_FACE_TRAINER_SCRIPT: &str = "import json, torch, transformers as t
config = t.BertConfig(vocab_size=9, hidden_size=8, num_hidden_layers=1, num_attention_heads=1)
data = [{'input_ids': torch.tensor([i % 9, 1]), 'labels': i % 2} for i in range(40)]
args = t.TrainingArguments('out', max_steps=60, logging_steps=7, eval_strategy='steps',
                           eval_steps=20, use_cpu=True, report_to='none')
model = t.BertForSequenceClassification(config)
trainer = t.Trainer(model, args, train_dataset=data, eval_dataset=data)
trainer.train()
json.dump(trainer.state.log_history, open('history.json', 'w'))";

/// Validates for the first time after the file has been read, so that its header is rewritten.
const LIGHTNING_CSV_SCRIPT: &str = "import time
from lightning.pytorch.loggers import CSVLogger
logger = CSVLogger('.', name='', version='logs')
for step, name in enumerate(['loss', 'loss', 'acc']):
    logger.log_metrics({name: step / 2}, step)
    logger.save()
    time.sleep(1)";

const KERAS_CSV_SCRIPT: &str = "import keras
logger = keras.callbacks.CSVLogger('logs/metrics.csv')
logger.on_train_begin()
logger.on_epoch_end(0, {'loss': 0.5})
logger.on_epoch_end(1, {'loss': 0.25, 'val_loss': 1})";

/// Runs a program as a job, in one of the Python environments of `scripts/test`. Returns the job's
/// id.
fn run_python_job(
    cluster: &Cluster,
    python_environment: &str,
    fields: &str,
    mut env_vars: Value,
    program: &str,
) -> String {
    fs::write(cluster.home.work_dir().join("main.py"), program).unwrap();
    env_vars["PATH"] =
        format!("{}/bin:/usr/bin:/bin", installed_path(python_environment).display()).into();
    run_script_job(
        cluster,
        &format!("{fields}\nenv: {env_vars}\nresources: {{cpus: 1, memory: 2GiB}}"),
        "python3 main.py",
    )
}

fn read_scalars_with_tensorboard(cluster: &Cluster, directory: &str) -> Value {
    let python = installed_path("training/bin/python3").display().to_string();
    cluster
        .yard::<&str>(&[])
        .with_argv(&[&python, "-c", READ_EVENTS_SCRIPT, directory])
        .run_ok()
        .json()
}

#[test]
#[ignore = "slow: needs PyTorch 2, TensorFlow and TensorBoard"]
fn metrics_from_event_files_match_tensorboard() {
    // The Python environment `frameworks/today` has a current TensorFlow.
    for (environment, program) in
        [("training", PYTORCH_WRITER_SCRIPT), ("frameworks/today", TENSORFLOW_WRITER_SCRIPT)]
    {
        let cluster = Cluster::start(1);
        let job = run_python_job(
            &cluster,
            environment,
            "name: a\nmetrics: {tensorboard: runs}",
            json!({}),
            program,
        );
        let yard_points: Vec<Value> = json_items(&cluster, &["metrics", &job])
            .iter()
            .map(|point| json!([point["name"], point["step"], point["value"]]))
            .collect();
        assert_eq!(
            (yard_points.len(), json!(yard_points)),
            (250, read_scalars_with_tensorboard(&cluster, "runs"))
        );
        assert_eq!(cluster.json(&["show", &job])["warnings"], json!([]));

        cluster.yard(&["tensorboard", &job, "--export", "export"]).run_ok();
        // The export has only 32-bit floats. So skip the first 50 points, which in the PyTorch case
        // are the 64-bit series `double`.
        let exported_points = read_scalars_with_tensorboard(&cluster, &format!("export/{job}-a"));
        assert_eq!(exported_points.as_array().unwrap()[50..], yard_points[50..]);
    }
}

#[test]
#[ignore = "slow: needs Lightning and Keras"]
fn the_csv_loggers_of_lightning_and_keras_are_read() {
    let cluster = Cluster::start(1);
    let keras_points = "epoch@0=0.0 epoch@1=1.0 loss@0=0.5 loss@1=0.25 val_loss@1=1.0";
    for (environment, program, expected) in [
        ("training", LIGHTNING_CSV_SCRIPT, "acc@2=1.0 loss@0=0.0 loss@1=0.5"),
        ("frameworks/today", KERAS_CSV_SCRIPT, keras_points),
    ] {
        let fields = "metrics: {file: logs/metrics.csv}";
        let job = run_python_job(&cluster, environment, fields, json!({}), program);
        assert_eq!(super::metric_points(&cluster, &[&job]), expected);
        assert_eq!(cluster.json(&["show", &job])["warnings"], json!([]));
    }
}

#[test]
#[ignore = "slow: needs PyTorch 2 and transformers"]
fn metrics_from_trainer_logs_match_its_log_history() {
    let cluster = Cluster::start(1);
    let env = json!({"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"});
    let job = run_python_job(
        &cluster,
        "training",
        "metrics: huggingface",
        env,
        HUGGING_FACE_TRAINER_SCRIPT,
    );
    let history: Vec<Value> =
        serde_json::from_slice(&fs::read(cluster.home.work_dir().join("history.json")).unwrap())
            .unwrap();
    for (name, count) in [("loss", 8), ("eval_loss", 3), ("train_loss", 1)] {
        let yard_points = json_items(&cluster, &["metrics", &job, name]);
        assert_eq!(yard_points.len(), count, "{name}");
        let history_entries = history.iter().filter(|entry| entry[name].is_number());
        for (point, entry) in yard_points.iter().zip(history_entries) {
            let difference = point["value"].as_f64().unwrap() - entry[name].as_f64().unwrap();
            assert!(point["step"] == entry["step"] && difference.abs() < 1e-3, "{point} {entry}");
        }
    }
    let job_details = cluster.json(&["show", &job]);
    assert_eq!(
        (&job_details["progress"], &job_details["warnings"]),
        (&json!({"step": 60, "total_steps": 60}), &json!([]))
    );
}

/// Job fields for the experiment `e`, with tasks 0 and 1. They run one at a time (`%1`), and are
/// each retried once.
const RETRIED_ARRAY_FIELDS: &str = "experiment: e\narray: 0-1%1\nretry: {user: 1, backoff: 1s..1s}";

#[test]
#[ignore = "slow: needs an MLflow server"]
fn all_attempts_of_a_task_continue_one_mlflow_run() {
    let cluster = Cluster::start(1);
    let port = Port::reserve();
    let address = port.address();
    let server_command = format!(
        "MLFLOW_DISABLE_TELEMETRY=true DO_NOT_TRACK=true MLFLOW_SERVER_ENABLE_JOB_EXECUTION=false \
         exec {} server --backend-store-uri sqlite:///mlflow.db --workers 1 --host {}",
        installed_path("trackers/bin/mlflow").display(),
        address.replace(':', " --port ")
    );
    // Run the server as a job, so that all of its processes are stopped with the cluster.
    super::submit_script_job(&cluster, "resources: {cpus: 1, memory: 2GiB}", &server_command);
    await_true("the server listens", || TcpStream::connect(&address).is_ok());
    let uri = format!("http://{address}");
    let env = json!({"MLFLOW_TRACKING_URI": uri, "MLFLOW_DISABLE_TELEMETRY": "true"});
    let train_script = "import mlflow, os
with mlflow.start_run():
    attempt = int(os.environ['YARD_ATTEMPT'])
    mlflow.log_metric('loss', 1 / attempt, step=attempt)
    assert attempt == 2";
    let job = run_python_job(
        &cluster,
        "trackers",
        &format!("{RETRIED_ARRAY_FIELDS}\nname: a\ntracker: mlflow"),
        env.clone(),
        train_script,
    );
    let list_script = "import mlflow
for run in reversed(mlflow.search_runs(search_all_experiments=True, output_format='list')):
    history = mlflow.MlflowClient().get_metric_history(run.info.run_id, 'loss')
    print(run.info.run_name, run.info.status, [point.step for point in history])";
    let listed_runs = cluster
        .yard(&["logs", &run_python_job(&cluster, "trackers", "", env, list_script)])
        .run_ok()
        .stdout;
    assert_eq!(listed_runs, format!("a-{job}-0 FINISHED [1, 2]\na-{job}-1 FINISHED [1, 2]\n"));
}

/// Weights & Biases has no server that runs here, so this checks the client in offline mode.
#[test]
#[ignore = "slow: needs wandb"]
fn all_attempts_of_a_task_have_one_wandb_run_id() {
    let cluster = Cluster::start(1);
    let train_script = "import os, wandb
with wandb.init() as run:
    print(run.id, run.group, run.settings.resume, file=open('runs', 'a'), flush=True)
assert os.environ['YARD_ATTEMPT'] == '2'";
    let env = json!({"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_DIR": "."});
    run_python_job(
        &cluster,
        "trackers",
        &format!("{RETRIED_ARRAY_FIELDS}\ntracker: wandb"),
        env,
        train_script,
    );
    let text = fs::read_to_string(cluster.home.work_dir().join("runs")).unwrap();
    let mut runs: Vec<&str> = text.lines().collect();
    runs.sort_unstable();
    // Each attempt wrote one line: expect two pairs of equal lines, one pair per task.
    assert!(runs[0] == runs[1] && runs[1] != runs[2] && runs[2] == runs[3], "{text}");
    // A line has the run's id, its group (the experiment `e`), and its resume mode.
    assert!(runs[0].starts_with("yard-") && runs[0].ends_with(" e allow"), "{text}");
}
