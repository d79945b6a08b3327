//! The layers and the configuration of images, and the supported image file formats. A private
//! image is one that needs the test registry's credentials.

use super::{
    JobRunner, USER_FAULT_CAUSE, private_image_field, private_image_field_with, start_with_registry,
};
use crate::exit_code;
use crate::world::Cluster;
use crate::world::image::{Image, Layer, run_tool};
use serde_json::json;
use std::fs;

#[test]
fn layers_are_applied_as_the_oci_specification_requires() {
    let (cluster, registry) = start_with_registry();
    let jobs = JobRunner(&cluster.home);
    let long_path = format!("a/{}", "long".repeat(40));
    let files =
        ["a/kept", "a/gone", "a/tree/deep", "a/back", "a/changed", "a/emptied/old", &long_path];
    let lowest_layer = files.iter().fold(Layer::new(), |layer, path| layer.text_file(path, "1\n"));
    let lowest_layer = lowest_layer.text_file("a/kind/below", "1\n").hard_link("a/twin", "a/kept");
    // A whiteout `.wh.NAME` deletes `NAME` from the lower layers. The whiteout `DIR/.wh..wh..opq`
    // deletes everything that the lower layers have in `DIR`.
    let whiteouts = ["a/.wh.gone", "a/.wh.tree", "a/.wh.back", "a/emptied/.wh..wh..opq"];
    // `a/kind` changes from a directory to a file.
    let middle_layer = Layer::new().text_file("a/emptied/new", "2\n").text_file("a/kind", "2\n");
    let middle_layer = whiteouts.iter().fold(middle_layer, |layer, path| layer.text_file(path, ""));
    let highest_layer = Layer::new()
        .text_file("a/back", "3\n")
        .text_file("a/changed", "3\n")
        .directory("a/tree", 0o755);
    let image = Image::busybox()
        .with_layer(lowest_layer)
        .with_layer(middle_layer)
        .with_layer(highest_layer);
    let script = "cd /; grep -r '' a | sort; ls -A a/tree; stat -c %h a/twin";
    let expected = format!(
        "a/back:3\na/changed:3\na/emptied/new:2\na/kept:1\na/kind:2\n{long_path}:1\na/twin:1\n2\n"
    );
    let image_field = private_image_field(&registry.put_image("app:layers", &image));
    assert_eq!(jobs.run(&image_field, &format!("{script}; rm /a/kept; echo 4 >/a/back")), expected);
    assert_eq!(jobs.run(&image_field, script), expected, "a job's writes must not outlive it");

    // These layers omit parent directories, and refer to the files of lower layers.
    let lower_layer = Layer::new().directory_owned_by(7, "spool", 0o1777).symlink("sbin", "bin");
    let upper_layer = Layer::new()
        .text_file("spool/x", "")
        .text_file("sbin/new", "2\n")
        .text_file("only/.wh.none", "");
    let image = Image::busybox()
        .with_layer(lower_layer)
        .with_layer(upper_layer.hard_link("echo", "bin/busybox"));
    let script = "touch /spool/new; stat -c '%a %u' /spool; cat /bin/new; /sbin/ls -A /only 2>&1; \
                  /echo linked";
    let image_field = private_image_field(&registry.put_image("app:dependent", &image));
    assert_eq!(jobs.run(&image_field, script), "1777 7\n2\nlinked\n");

    let numbered_layer = |number: u32| {
        Layer::new()
            .text_file(&format!("all/{number}"), "")
            .text_file("last", &format!("{number}\n"))
    };
    let deep_image = (2..=100).map(numbered_layer).fold(Image::busybox(), Image::with_layer);
    let image_field = private_image_field(&registry.put_image("app:deep", &deep_image));
    assert_eq!(jobs.run(&image_field, "ls /all | wc -l; cat /last"), "99\n100\n");
}

#[test]
fn image_env_and_workdir_apply_and_its_entrypoint_is_optional() {
    let (cluster, registry) = start_with_registry();
    let jobs = JobRunner(&cluster.home);
    let work_dir = cluster.home.work_dir().display().to_string();
    let entrypoint_script = "#!/bin/sh\necho entered $1; shift; exec \"$@\"\n";
    let layer =
        Layer::new().file("app/bin/enter", 0o755, entrypoint_script).file("tmp/model", 0o644, "w");
    let image = Image::busybox().with_layer(layer);
    let image = image.with_config(json!({
        "User": "4711:4711",
        "Entrypoint": ["enter", "first"],
        "Cmd": ["echo", "never"],
        "Env": ["PATH=/app/bin:/bin", "KEPT=a b=c", "CHANGED=image", "HOME=/home/ben"],
        "WorkingDir": "/app",
    }));
    let reference = registry.put_image("app:1", &image);
    let script = "id -u; pwd; which enter; echo $KEPT $CHANGED; test $HOME != /home/ben";
    let job =
        jobs.submit(&format!("{}\nenv: {{CHANGED: job}}", private_image_field(&reference)), script);
    assert_eq!(jobs.await_success(&job), "0\n/app\n/app/bin/enter\na b=c job\n");
    assert!(jobs.prepare_log(&job).contains("USER 4711 is ignored"), "{}", jobs.prepare_log(&job));
    let hidden_files_note = "empty /tmp, which hides the image's files there (model)";
    assert!(jobs.prepare_log(&job).contains(hidden_files_note), "{}", jobs.prepare_log(&job));
    let entrypoint_image_field = private_image_field_with(&reference, "entrypoint: true");
    assert_eq!(jobs.run(&entrypoint_image_field, "echo command"), "entered first\ncommand\n");

    let plain_image_field =
        private_image_field(&registry.put_image("app:plain", &Image::busybox()));
    for (fields, directory) in [
        (format!("{}\nworkdir: {work_dir}", private_image_field(&reference)), &*work_dir),
        (private_image_field_with(&reference, "use_workdir: false"), &work_dir),
        (format!("{}\nworkdir: /app/bin", private_image_field(&reference)), "/app/bin"),
        (plain_image_field.clone(), &work_dir),
    ] {
        assert_eq!(jobs.run(&fields, "pwd"), format!("{directory}\n"), "{fields}");
    }

    // A job's default shell is bash, which this image lacks.
    let job_yaml = format!("{plain_image_field}\nretry: none\ncommand: echo never\n");
    fs::write(cluster.home.work_dir().join("bash.yaml"), job_yaml).expect("a file can be written");
    let job = cluster.submit(&["bash.yaml"]);
    assert_eq!(cluster.wait(job), exit_code::JOB_WITHOUT_EXIT_CODE);
    let logs = cluster.yard(&["logs", &job.to_string()]).run_ok().to_string();
    assert!(logs.contains("the image has no bash: set shell"), "{logs}");
}

#[test]
fn image_files_written_by_other_tools_are_supported() {
    let cluster = Cluster::start(1);
    let jobs = JobRunner(&cluster.home);
    let work_path = |name: &str| cluster.home.work_dir().join(name).display().to_string();
    let image = Image::busybox_with_name("first").with_config(json!({"Env": ["FROM=image"]}));
    let layout_reference = image.write_layout(work_path("layout").as_ref());
    let [docker_archive, oci_archive] = [("docker", "saved.tar"), ("oci", "packed.tar")]
        .map(|(kind, name)| format!("{kind}-archive:{}", work_path(name)));
    let copy_layout_to = |destination: &str| {
        run_tool(
            "skopeo",
            &["--insecure-policy", "copy", "--quiet", &layout_reference, destination],
        )
    };
    copy_layout_to(&format!("{docker_archive}:app:1"));
    copy_layout_to(&oci_archive);
    let zstd_layout_reference = format!("oci:{}", work_path("zstd"));
    run_tool(
        "skopeo",
        &[
            "--insecure-policy",
            "copy",
            "--dest-compress-format=zstd",
            &docker_archive,
            &zstd_layout_reference,
        ],
    );
    // A SquashFS file with the layout that enroot writes.
    let files =
        Layer::busybox().text_file("name", "first\n").text_file("etc/environment", "FROM=image\n");
    tar::Archive::new(&*files.into_tar())
        .unpack(work_path("files"))
        .expect("the disk has free space");
    run_tool(
        "mksquashfs",
        &[&work_path("files"), &work_path("app.sqsh"), "-quiet", "-no-progress"],
    );
    let script = "cat /name; echo $FROM";
    let tagged_archive = format!("{docker_archive}:app:1");
    for reference in [
        &layout_reference,
        &docker_archive,
        &tagged_archive,
        &oci_archive,
        &zstd_layout_reference,
        &work_path("app.sqsh"),
    ] {
        let stdout = jobs.run(&format!("image: '{reference}'"), script);
        assert_eq!(stdout, "first\nimage\n", "{reference}");
    }
    let relative_path_job = cluster.submit(&["--image", "app.sqsh", "--", "cat", "/name"]);
    assert_eq!(jobs.await_success(&relative_path_job.to_string()), "first\n");

    // An image file that was replaced is read again.
    Image::busybox_with_name("second").write_layout(work_path("layout").as_ref());
    fs::remove_file(work_path("saved.tar")).expect("the file can be removed");
    copy_layout_to(&docker_archive);
    for reference in [&layout_reference, &docker_archive] {
        assert_eq!(jobs.run(&format!("image: '{reference}'"), "cat /name"), "second\n");
    }
    for (name, expected_error) in
        [("text.tar", "not an image archive"), ("text.sqsh", "cannot unpack")]
    {
        fs::write(work_path(name), "no image\n".repeat(200)).expect("a file can be written");
        jobs.assert_fails(
            &jobs.submit(&format!("image: {name}"), "true"),
            USER_FAULT_CAUSE,
            expected_error,
        );
    }
}
