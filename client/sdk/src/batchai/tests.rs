//! Tests of `yard import batchai`, which translates the job and cluster files of Azure Batch AI.

use super::*;

/// The name of the provider service that would create the imported pool's VMs.
const PROVIDER: &str = "azure";

/// A two-node Batch AI job that runs a Python script with the given toolkit.
fn python_job(toolkit: &str, mut settings: Value) -> Value {
    settings["pythonScriptFilePath"] = "$AZ_BATCHAI_INPUT_CODE/my train.py".into();
    let container = json!({"imageSourceRegistry": {"image": "a/b:C"}});
    json!({"nodeCount": 2, toolkit: settings, "containerSettings": container})
}

/// The job fields that result from importing `job` with a cluster of this VM size.
fn import_job_fields(job: Value, vm_size: &str) -> Value {
    let imported = import(job, Some(json!({"vmSize": vm_size})), PROVIDER).unwrap();
    imported.to_output_item().to_json()["job"].take()
}

#[test]
fn processes_are_spread_over_the_nodes_and_get_all_gpus() {
    for toolkit in ["cntk", "chainer", "horovod", "caffe", "pyTorch"] {
        let job = python_job(
            &format!("{toolkit}Settings"),
            json!({"processCount": 8, "commandLineArgs": "-g"}),
        );
        let job = import_job_fields(job, "STANDARD_NC24rs_v3");
        // 8 processes on 2 nodes, whose VM size has 4 GPUs.
        assert_eq!([&job["nodes"], &job["ranks_per_node"], &job["resources"]["gpus"]], [2, 4, 4]);
        assert_eq!(job["command"], "python \"$AZ_BATCHAI_INPUT_CODE/my train.py\" -g");
    }
    let uneven_import =
        import(python_job("cntkSettings", json!({"processCount": 3})), None, PROVIDER).unwrap();
    assert!(uneven_import.notes.iter().any(|note| note.contains("uses 1 of 2 nodes")));
}

#[test]
fn a_variable_of_an_undeclared_directory_gets_a_note() {
    let arguments = "--data=${AZ_BATCHAI_INPUT_DATASET}/a --to $AZ_BATCHAI_OUTPUT_MODEL";
    let mut job = python_job("cntkSettings", json!({"commandLineArgs": arguments}));
    job["inputDirectories"] = json!([{"id": "Code", "path": "/code"}]);
    let mut notes = import(job, None, PROVIDER).unwrap().notes;
    notes.retain(|note| note.starts_with("$AZ_BATCHAI_"));
    assert_eq!(notes.len(), 2, "{notes:?}");
    assert!(notes[0].ends_with("has no DATASET, so it is empty; add inputs: {dataset: PATH}"));
    assert!(notes[1].ends_with("has no MODEL, so it is empty; add outputs: {model: PATH}"));
}

#[test]
fn tensorflow_master_counts_as_one_of_the_workers() {
    let settings = json!({"masterCommandLineArgs": "m", "parameterServerCommandLineArgs": "p"});
    let job = import_job_fields(python_job("tensorFlowSettings", settings), "Standard_NC6");
    let roles = job["roles"].as_array().unwrap().iter().map(|role| {
        // Each role as its name, nodes, GPUs, and last argument: `m` from the master's settings, or
        // `p` from the parameter server's.
        let last_argument = role["command"].as_str().unwrap().rsplit(' ').next();
        json!([role["name"], role["nodes"], role["resources"]["gpus"], last_argument])
    });
    assert_eq!(
        Value::from_iter(roles),
        json!([["master", 1, 1, "m"], ["worker", 1, 1, "m"], ["ps", 1, 0, "p"]])
    );
}

#[test]
fn every_setting_is_translated_or_noted_and_no_secret_is_printed() {
    let share = json!({
        "azureFileUrl": "https://lab.file.core.windows.net/code?sig=HIDDEN",
        "credentials": {"accountKey": "HIDDEN"},
        "relativeMountPath": "code",
        "fileMode": "0700",
    });
    let cifs =
        json!({"mountCommand": "mount -t cifs //a/b -o password=HIDDEN", "relativeMountPath": "b"});
    let login = json!({"password": "HIDDEN"});
    let registry = json!({"image": "x", "serverUrl": "https://r.example", "credentials": login});
    let job = json!({"properties": {
        "CustomToolkitSettings": {"commandLine": "true"},
        "containerSettings": {"imageSourceRegistry": registry, "shmSize": "16gb"},
        "mountVolumes": {"azureFileShares": [share], "unmanagedFileSystems": [cifs]},
        "secrets": [{"name": "API_KEY", "value": "HIDDEN"}],
        "priority": 10,
        // An unknown key with a newline, which must not inject `hold: true` into the job file.
        "typo\nhold: true": "HIDDEN",
    }});
    let cluster =
        json!({"vmSize": "Standard_D2", "userAccountSettings": {"adminUserPassword": "HIDDEN"}});
    let job_file = import(job, Some(cluster), PROVIDER).unwrap().job_file();
    assert!(
        !job_file.contains("HIDDEN") && !JobSpec::from_yaml(&job_file).unwrap().hold,
        "{job_file}"
    );
    for expected_text in [
        "mount create lab-files-code azure-files lab/code --secret lab-key",
        "secret set api-key",
        "azureFileShares[0].fileMode: not imported",
        "mountCommand: define",
        "userAccountSettings: ",
        "typo",
        "r.example/x",
        "16GiB",
    ] {
        assert!(job_file.contains(expected_text), "{expected_text}: {job_file}");
    }
}

#[test]
fn durations_are_parsed_in_iso_dotnet_and_azure_cli_formats() {
    for text in ["P1DT2H3M", "PT1563M", "1.02:03:00", "26:03:00", "0:1563:00", "1 day, 2:03:00"] {
        assert_eq!(job::parse_duration_s(text), Some(93_780), "{text}");
    }
    for text in ["P1M", "P401D", "10", "01:00:00.5", "PT5"] {
        assert_eq!(job::parse_duration_s(text), None, "{text}");
    }
}

#[test]
fn variable_expansion_and_read_only_mounts_are_preserved() {
    let variables = [("A", "$B/y"), ("B", "${HOME}"), ("P", "pa$$w"), ("STORAGE_KEY", "HIDDEN")];
    let variables = variables.map(|(name, value)| json!({"name": name, "value": value}));
    let blob = json!({"container_name": "c", "relative_mount_path": "c", "mount_options": "-o ro"});
    let job = json!({
        "custom_toolkit_settings": {"command_line": "true"},
        "environment_variables": variables,
        "mount_volumes": {"azure_blob_file_systems": [blob]},
    });
    let imported = import(job, None, PROVIDER).unwrap().to_output_item().to_json();
    assert_eq!(imported["job"]["env"], json!({"P": "pa$$w"}));
    let command = imported["job"]["command"].as_str().unwrap();
    assert!(command.ends_with(r#"export B="${HOME}"; export A="$B/y"; true"#), "{command}");
    let mount_command = imported["commands"][1].as_str().unwrap();
    assert!(mount_command.contains("--read-only"));
}
