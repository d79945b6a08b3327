//! The layers and the configuration of images, and the supported image file formats.

use super::{Jobs, REFUSED, private, private_with, with_registry};
use crate::world::Cluster;
use crate::world::image::{Image, Layer, tool};
use serde_json::json;
use std::fs;

#[test]
fn layers_lie_over_each_other_as_the_specification_says() {
    let (cluster, registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let long_path = format!("a/{}", "long".repeat(40));
    let files =
        ["a/kept", "a/gone", "a/tree/deep", "a/back", "a/changed", "a/emptied/old", &long_path];
    let lowest = files.iter().fold(Layer::new(), |layer, path| layer.text(path, "1\n"));
    let lowest = lowest.text("a/kind/below", "1\n").hard_link("a/twin", "a/kept");
    let whiteouts = ["a/.wh.gone", "a/.wh.tree", "a/.wh.back", "a/emptied/.wh..wh..opq"];
    let middle = Layer::new().text("a/emptied/new", "2\n").text("a/kind", "2\n");
    let middle = whiteouts.iter().fold(middle, |layer, path| layer.text(path, ""));
    let highest =
        Layer::new().text("a/back", "3\n").text("a/changed", "3\n").directory("a/tree", 0o755);
    let image = Image::busybox().with(lowest).with(middle).with(highest);
    let script = "cd /; grep -r '' a | sort; ls -A a/tree; stat -c %h a/twin";
    let expected = format!(
        "a/back:3\na/changed:3\na/emptied/new:2\na/kept:1\na/kind:2\n{long_path}:1\na/twin:1\n2\n"
    );
    let field = private(&registry.put("app:layers", &image));
    assert_eq!(jobs.output(&field, &format!("{script}; rm /a/kept; echo 4 >/a/back")), expected);
    assert_eq!(jobs.output(&field, script), expected, "a job's writes do not outlive it");

    // These layers omit parent directories, and refer to the files of lower layers.
    let lower = Layer::new().directory_of(7, "spool", 0o1777).link("sbin", "bin");
    let upper = Layer::new().text("spool/x", "").text("sbin/new", "2\n").text("only/.wh.none", "");
    let image = Image::busybox().with(lower).with(upper.hard_link("echo", "bin/busybox"));
    let script = "touch /spool/new; stat -c '%a %u' /spool; cat /bin/new; /sbin/ls -A /only 2>&1; \
                  /echo linked";
    let field = private(&registry.put("app:dependent", &image));
    assert_eq!(jobs.output(&field, script), "1777 7\n2\nlinked\n");

    let numbered_layer = |number: u32| {
        Layer::new().text(&format!("all/{number}"), "").text("last", &format!("{number}\n"))
    };
    let deep_image = (2..=100).map(numbered_layer).fold(Image::busybox(), Image::with);
    let field = private(&registry.put("app:deep", &deep_image));
    assert_eq!(jobs.output(&field, "ls /all | wc -l; cat /last"), "99\n100\n");
}

#[test]
fn variables_and_workdir_of_an_image_count_and_its_entrypoint_by_choice() {
    let (cluster, registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let work_dir = cluster.home.work().display().to_string();
    let entrypoint_script = "#!/bin/sh\necho entered $1; shift; exec \"$@\"\n";
    let layer =
        Layer::new().file("app/bin/enter", 0o755, entrypoint_script).file("tmp/model", 0o644, "w");
    let image = Image::busybox().with(layer);
    let image = image.configured(json!({
        "User": "4711:4711",
        "Entrypoint": ["enter", "first"],
        "Cmd": ["echo", "never"],
        "Env": ["PATH=/app/bin:/bin", "KEPT=a b=c", "CHANGED=image", "HOME=/home/ben"],
        "WorkingDir": "/app",
    }));
    let reference = registry.put("app:1", &image);
    let script = "id -u; pwd; which enter; echo $KEPT $CHANGED; test $HOME != /home/ben";
    let job = jobs.submit(&format!("{}\nenv: {{CHANGED: job}}", private(&reference)), script);
    assert_eq!(jobs.end(&job), "0\n/app\n/app/bin/enter\na b=c job\n");
    assert!(jobs.notes(&job).contains("USER 4711 is ignored"), "{}", jobs.notes(&job));
    let hidden_files_note = "empty /tmp, which hides the image's files there (model)";
    assert!(jobs.notes(&job).contains(hidden_files_note), "{}", jobs.notes(&job));
    let with_entrypoint = private_with(&reference, "entrypoint: true");
    assert_eq!(jobs.output(&with_entrypoint, "echo command"), "entered first\ncommand\n");

    let plain_image_field = private(&registry.put("app:plain", &Image::busybox()));
    for (fields, directory) in [
        (format!("{}\nworkdir: {work_dir}", private(&reference)), &*work_dir),
        (private_with(&reference, "use_workdir: false"), &work_dir),
        (format!("{}\nworkdir: /app/bin", private(&reference)), "/app/bin"),
        (plain_image_field.clone(), &work_dir),
    ] {
        assert_eq!(jobs.output(&fields, "pwd"), format!("{directory}\n"), "{fields}");
    }

    // A job's default shell is bash, which this image lacks.
    let file = format!("{plain_image_field}\nretry: none\ncommand: echo never\n");
    fs::write(cluster.home.work().join("bash.yaml"), file).expect("a file can be written");
    let job = cluster.submit(&["bash.yaml"]);
    assert_eq!(cluster.wait(job), 125);
    let logs = cluster.yard(&["logs", &job.to_string()]).ok().to_string();
    assert!(logs.contains("the image has no bash: set shell"), "{logs}");
}

#[test]
fn images_come_in_the_files_that_other_tools_write() {
    let cluster = Cluster::start(1);
    let jobs = Jobs(&cluster.home);
    let work_path = |name: &str| cluster.home.work().join(name).display().to_string();
    let image = Image::named("first").configured(json!({"Env": ["FROM=image"]}));
    let layout = image.write_layout(work_path("layout").as_ref());
    let [docker_archive, oci_archive] = [("docker", "saved.tar"), ("oci", "packed.tar")]
        .map(|(kind, name)| format!("{kind}-archive:{}", work_path(name)));
    let copy = |destination: &str| {
        tool("skopeo", &["--insecure-policy", "copy", "--quiet", &layout, destination])
    };
    copy(&format!("{docker_archive}:app:1"));
    copy(&oci_archive);
    let zstd = format!("oci:{}", work_path("zstd"));
    tool(
        "skopeo",
        &["--insecure-policy", "copy", "--dest-compress-format=zstd", &docker_archive, &zstd],
    );
    // A SquashFS file with the layout that enroot writes.
    let files = Layer::busybox().text("name", "first\n").text("etc/environment", "FROM=image\n");
    tar::Archive::new(&*files.tar()).unpack(work_path("files")).expect("the disk has free space");
    tool("mksquashfs", &[&work_path("files"), &work_path("app.sqsh"), "-quiet", "-no-progress"]);
    let script = "cat /name; echo $FROM";
    let tagged_archive = format!("{docker_archive}:app:1");
    for reference in
        [&layout, &docker_archive, &tagged_archive, &oci_archive, &zstd, &work_path("app.sqsh")]
    {
        let stdout = jobs.output(&format!("image: '{reference}'"), script);
        assert_eq!(stdout, "first\nimage\n", "{reference}");
    }
    let relative_path_job = cluster.submit(&["--image", "app.sqsh", "--", "cat", "/name"]);
    assert_eq!(jobs.end(&relative_path_job.to_string()), "first\n");

    // An image file that was replaced is read again.
    Image::named("second").write_layout(work_path("layout").as_ref());
    fs::remove_file(work_path("saved.tar")).expect("the file can be removed");
    copy(&docker_archive);
    for reference in [&layout, &docker_archive] {
        assert_eq!(jobs.output(&format!("image: '{reference}'"), "cat /name"), "second\n");
    }
    for (name, expected_error) in
        [("text.tar", "not an image archive"), ("text.sqsh", "cannot unpack")]
    {
        fs::write(work_path(name), "no image\n".repeat(200)).expect("a file can be written");
        jobs.fails(&jobs.submit(&format!("image: {name}"), "true"), REFUSED, expected_error);
    }
}
