//! The alert rules and the dashboard in `examples/monitoring`, against a real Prometheus.

use crate::world::{Cluster, Port, await_true};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Calls the HTTP API of Prometheus, and returns the response's `data`, or null if the call failed.
fn prometheus_api(port: &Port, path: &str, query: &str) -> Value {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--noproxy", "*", "--max-time", "20", "--get", "--data-urlencode"]);
    let output = curl
        .arg(format!("query={query}"))
        .arg(format!("http://{}/api/v1/{path}", port.address()))
        .output();
    serde_json::from_slice::<Value>(&output.unwrap().stdout).unwrap_or_default()["data"].take()
}

#[test]
fn prometheus_evaluates_every_rule_and_panel() {
    let cluster = Cluster::start(1);
    cluster
        .yard(&["pool", "create", "vms", "--provider=local", "--shape=1cpu-512mb", "--max=1"])
        .run_ok();
    let examples_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/monitoring");
    let login_directory = cluster.home.path("config/yard/contexts/dev");
    let ca_file = login_directory.join("ca.pem");
    let identity_file = login_directory.join("identity.pem");
    let config = json!({
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [examples_dir.join("alerts.yaml")],
        "scrape_configs": [{
            "job_name": "yard",
            "scheme": "https",
            "params": {"deprecated": ["false"]},
            "tls_config": {
                "ca_file": ca_file,
                "cert_file": identity_file,
                "key_file": identity_file,
            },
            "static_configs": [{"targets": [cluster.port.address()]}],
        }],
    });
    fs::write(cluster.home.work_dir().join("prometheus.yml"), config.to_string()).unwrap();
    let port = Port::reserve();
    let listen_flag = format!("--web.listen-address={}", port.address());
    let server_command =
        ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data", &listen_flag];
    // Run Prometheus in the environment and working directory of a `yard` command.
    let _server = cluster.yard::<&str>(&[]).with_argv(&server_command).spawn();
    let await_query_result = |query: &str| {
        await_true(query, || !prometheus_api(&port, "query", query)["result"][0].is_null())
    };

    let dashboard: Value =
        serde_json::from_slice(&fs::read(examples_dir.join("dashboard.json")).unwrap()).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        panel["targets"]
            .as_array()
            .unwrap()
            .iter()
            .for_each(|target| await_query_result(target["expr"].as_str().unwrap()));
    }
    let rules_data = prometheus_api(&port, "rules", /* query */ "");
    for rule in rules_data["groups"][0]["rules"].as_array().unwrap() {
        assert!(rule["health"] == "ok" && rule["state"] != "firing", "{rule}");
        // Check that each metric exists: a rule with a misspelled metric would never fire.
        let query = rule["query"].as_str().unwrap();
        let identifiers =
            query.split(|character: char| !character.is_alphanumeric() && character != '_');
        identifiers.filter(|name| name.starts_with("yard_")).for_each(await_query_result);
    }
    await_query_result("absent(ALERTS)");
    cluster.kill("coordinator");
    await_query_result("ALERTS{alertname='YardCoordinatorDown'}");
    await_query_result("ALERTS{alertname='YardNoLeader'}");
}
