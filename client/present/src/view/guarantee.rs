//! A workspace's guarantee, and the usage that is charged to it.

use crate::text;
use yard_proto::v1;

/// The lines about the guarantee in `yard workspace show`; empty if the coordinator does not report
/// the guarantee.
pub fn lines(workspace: &v1::Workspace) -> String {
    let Some(guarantee) = &workspace.guarantee else { return String::new() };
    match guaranteed_amounts(guarantee).join(", ").as_str() {
        "" => "guarantee: none\n".into(),
        amounts => format!(
            "guarantee: {amounts}\nguarantee used: {}\n",
            charged_amounts(guarantee).join(", ")
        ),
    }
}

/// Each guaranteed amount, such as `8 GPUs` or `4 h100 GPUs`.
pub(super) fn guaranteed_amounts(guarantee: &v1::Guarantee) -> Vec<String> {
    amounts(guarantee, |guaranteed, _| guaranteed)
}

/// The usage that is charged to each guaranteed amount.
pub(super) fn charged_amounts(guarantee: &v1::Guarantee) -> Vec<String> {
    amounts(guarantee, |_, charged| charged)
}

/// Describes each resource that has a guarantee. `select` picks the guaranteed or the charged
/// amount.
fn amounts(guarantee: &v1::Guarantee, select: fn(u64, u64) -> u64) -> Vec<String> {
    let mut amounts = Vec::new();
    if guarantee.gpu_parts > 0 {
        let gpus = text::gpus(select(guarantee.gpu_parts, guarantee.charged_gpu_parts));
        amounts.push(format!("{gpus} GPUs"));
    }
    for model in &guarantee.models {
        let gpus = text::gpus(select(model.gpu_parts, model.charged_gpu_parts));
        amounts.push(format!("{gpus} {} GPUs", text::sanitize(&model.gpu_model)));
    }
    if guarantee.cpu_milli > 0 {
        let cpus = text::cpus(select(guarantee.cpu_milli, guarantee.charged_cpu_milli));
        amounts.push(format!("{cpus} CPUs"));
    }
    amounts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_guaranteed_resources_are_listed() {
        let lines_of =
            |guarantee| lines(&v1::Workspace { guarantee: Some(guarantee), ..Default::default() });
        assert_eq!(lines_of(v1::Guarantee::default()), "guarantee: none\n");
        let guarantee = v1::Guarantee {
            gpu_parts: 80_000,
            charged_cpu_milli: 500,
            models: vec![v1::ModelGuarantee {
                gpu_model: "h100".into(),
                gpu_parts: 40_000,
                charged_gpu_parts: 25_000,
            }],
            ..Default::default()
        };
        let expected = "guarantee: 8 GPUs, 4 h100 GPUs\nguarantee used: 0 GPUs, 2.5 h100 GPUs\n";
        assert_eq!(lines_of(guarantee), expected);
    }
}
