//! Converts the registry's OpenMetrics text to the format that a scraper has requested.

use std::fmt::Write;

/// Metrics whose original names break the Prometheus conventions, but are kept for compatibility.
/// Each tuple has the old name, the conforming name, and the divisor that converts a value to the
/// base unit. These metrics have no labels.
const RENAMED_METRICS: [(&str, &str, f64); 6] = [
    ("yard_plan_microseconds", "yard_plan_seconds", 1e6),
    ("yard_autoscaler_microseconds", "yard_autoscaler_seconds", 1e6),
    ("yard_log_flush_p99_microseconds", "yard_log_flush_p99_seconds", 1e6),
    ("yard_gpu_busy_percent_sum", "yard_gpus_busy_percent", 1.0),
    ("yard_gpu_power_milliwatts_sum", "yard_gpus_power_watts", 1e3),
    ("yard_gpu_memory_used_bytes_sum", "yard_gpus_memory_used_bytes", 1.0),
];

/// The exposition format that a scraper has requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Format {
    /// Whether the format is OpenMetrics. Otherwise it is the Prometheus text format, as `promtool`
    /// needs.
    is_open_metrics: bool,
    /// Whether the old names of renamed metrics are included.
    includes_deprecated: bool,
}

impl Format {
    /// Reads the format from the `Accept` header and the query parameter `deprecated=false`.
    pub(crate) fn from_request<B>(request: &http::Request<B>) -> Format {
        let accept_headers = request.headers().get_all(http::header::ACCEPT);
        let mut accept_headers = accept_headers.iter().filter_map(|value| value.to_str().ok());
        let mut parameters = request.uri().query().unwrap_or_default().split('&');
        Format {
            is_open_metrics: accept_headers
                .any(|media_types| media_types.contains("application/openmetrics-text")),
            includes_deprecated: !parameters.any(|parameter| parameter == "deprecated=false"),
        }
    }

    pub(crate) fn content_type(self) -> &'static str {
        if self.is_open_metrics {
            "application/openmetrics-text; version=1.0.0; charset=utf-8"
        } else {
            "text/plain; version=0.0.4; charset=utf-8"
        }
    }

    /// Converts OpenMetrics text to this format, and adds the conforming names of renamed metrics.
    pub(super) fn render(self, open_metrics: &str) -> String {
        let mut text = String::new();
        // The leading newline lets the split below find the first family too.
        let families_text = format!("\n{}", open_metrics.trim_end_matches("# EOF\n").trim_end());
        // Each metric family consists of a `# HELP` line, a `# TYPE` line and its samples.
        for family in families_text.split("\n# HELP ").skip(1) {
            let name = family.split(' ').next().unwrap_or_default();
            let renaming = RENAMED_METRICS.iter().find(|(old_name, ..)| *old_name == name);
            if let Some((_, new_name, divisor)) = renaming {
                let Some((text_before_value, value)) = family.rsplit_once(' ') else { continue };
                let value = value.parse::<f64>().unwrap_or(f64::NAN) / divisor;
                self.append_family(
                    &mut text,
                    new_name,
                    &format!("{} {value}", text_before_value.replace(name, new_name)),
                );
            }
            if renaming.is_none() || self.includes_deprecated {
                self.append_family(&mut text, name, family);
            }
        }
        // OpenMetrics requires this terminator, and the Prometheus text format reads it as a
        // comment.
        text + "# EOF\n"
    }

    fn append_family(self, text: &mut String, name: &str, family: &str) {
        let counter_type_line = format!("\n# TYPE {name} counter");
        // Writing to memory does not fail.
        let _ = if self.is_open_metrics || !family.contains(&counter_type_line) {
            writeln!(text, "# HELP {family}")
        } else {
            // In the Prometheus text format, a counter's name has the `_total` suffix of its
            // samples.
            let after_name = family[name.len()..].replacen(
                &counter_type_line,
                &format!("\n# TYPE {name}_total counter"),
                1,
            );
            writeln!(text, "# HELP {name}_total{after_name}")
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COUNTER_FAMILY: &str = "# HELP yard_plan_microseconds Time.\n\
                           # TYPE yard_plan_microseconds counter\n\
                           yard_plan_microseconds_total 1500\n";
    const GAUGE_FAMILY: &str =
        "# HELP yard_nodes Nodes.\n# TYPE yard_nodes gauge\nyard_nodes{state=\"up\"} 0\n";

    fn render(uri: &str, accept: &str) -> String {
        let request = http::Request::get(uri).header("accept", accept).body(()).unwrap();
        Format::from_request(&request).render(&format!("{COUNTER_FAMILY}{GAUGE_FAMILY}# EOF\n"))
    }

    #[test]
    fn open_metrics_has_both_the_conforming_and_the_old_name() {
        let family_in_seconds =
            COUNTER_FAMILY.replace("microseconds", "seconds").replace("1500", "0.0015");
        assert_eq!(
            render("/metrics", "application/openmetrics-text;version=1.0.0,*/*;q=0.1"),
            format!("{family_in_seconds}{COUNTER_FAMILY}{GAUGE_FAMILY}# EOF\n")
        );
    }

    #[test]
    fn text_format_appends_total_to_counter_names() {
        let family_in_seconds = "# HELP yard_plan_seconds_total Time.\n\
                       # TYPE yard_plan_seconds_total counter\n\
                       yard_plan_seconds_total 0.0015\n";
        assert_eq!(
            render("/metrics?deprecated=false", "*/*"),
            format!("{family_in_seconds}{GAUGE_FAMILY}# EOF\n")
        );
    }
}
