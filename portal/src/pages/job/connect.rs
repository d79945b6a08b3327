//! The commands that connect a terminal, a notebook or TensorBoard to a running job.

use super::commands::copyable_command;
use crate::html;
use crate::pages::job_buttons::Permissions;
use crate::pages::job_frame::JobFrame;
use maud::{Markup, html};
use serde_json::Value;
use yard_present::text;

/// Renders the commands; empty unless the job or the task is running.
pub(super) fn render(frame: &JobFrame, permissions: Permissions) -> Markup {
    if !frame.is_running() {
        return html! {};
    }
    let selector = text::shell_quote(&text::job_selector(frame.job.id, frame.task));
    let command = |subcommand: &str, arguments: &str, is_offered: bool| {
        let line = format!("yard {subcommand} {selector}{arguments}");
        html! { @if is_offered { (copyable_command(&line)) } }
    };
    let may_connect = permissions.may_exec && !frame.is_whole_array();
    let fields: Value = serde_json::from_str(&frame.details.spec).unwrap_or_default();
    let is_notebook = !fields["labels"][yard_sdk::NOTEBOOK_LABEL].is_null();
    html! {
        details #connect open[is_notebook] {
            summary { "Connect from your terminal" }
            (html::description_list(&[
                ("Notebook", &command("notebook", "", may_connect && is_notebook)),
                ("Shell", &command("exec", "", may_connect)),
                ("Metrics in TensorBoard", &command("tensorboard", "", /* is_offered */ true)),
                ("A port of the job", &command("forward", " 6006", may_connect)),
            ]))
        }
    }
}
