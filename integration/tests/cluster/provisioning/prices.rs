//! Every way of submitting a job prints the price of the VMs that the job may start.

use crate::world::Cluster;

const NO_NOTES: [&str; 0] = [];

#[test]
fn a_submission_prints_the_prices_of_the_shapes_that_fit() {
    let cluster = Cluster::start(1);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>()).run_ok();
    let price_notes = |line: &str| -> Vec<String> {
        let result = yard(&format!("{line} --hold --workdir /tmp -- true"));
        assert!(!result.stdout.contains("may start"), "{result}");
        let notes =
            result.stderr.lines().filter_map(|line| line.strip_prefix("note: the job may start "));
        notes.map(String::from).collect()
    };
    assert_eq!(price_notes("submit"), NO_NOTES);
    yard(
        "pool create big --provider local --shape 1cpu-512mb,8cpu-8gb --max 6 --spot --price \
         8cpu-8gb=55 --on-demand-fallback --fallback-price 8cpu-8gb=98",
    );

    let gang_note = "up to 2 VMs in pool big (8cpu-8gb, spot): \
                     55.00/h each, at most 110.00/h in total; \
                     on-demand fallback: 98.00/h each, at most 196.00/h in total";
    for command in ["submit", "submit -o json", "submit --dry-run", "plan"] {
        assert_eq!(price_notes(&format!("{command} --nodes 2 --cpus 4")), [gang_note], "{command}");
    }
    yard("cancel last");
    yard("retry last").assert_stderr_has(&[gang_note]);

    let small_shape_note = "up to 6 VMs in pool big (1cpu-512mb, spot): no price is set";
    let large_shape_note =
        "up to 6 VMs in pool big (8cpu-8gb, spot): 55.00/h each, at most 330.00/h in total";
    assert_eq!(
        price_notes("submit --spot --array 0-99 --cpus 1 --memory 64MiB"),
        [small_shape_note, large_shape_note]
    );
    assert!(price_notes("submit --cpus 4 --array 0-99%3")[0].starts_with("up to 3 VMs"));
    // A price note is not a warning, so `--strict` does not turn it into an error.
    assert!(price_notes("submit --strict --cpus 4")[0].starts_with("1 VM"));
    yard("queue create unmanaged --pools default");
    for flags in ["--pool default", "--queue unmanaged", "--no-spot", "--gpus 1", "--nodes 7"] {
        assert_eq!(price_notes(&format!("submit {flags}")), NO_NOTES, "{flags}");
    }
}
